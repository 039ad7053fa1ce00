/* The clipped sum of a packed block in float, for AVX2 and AVX-512. It gives the bits of clip in clipping.h, which includes it.
 *
 * The integer sums are stored by strips, shape (strips, m, STRIP), so that a strip is sorted and added while it is in the cache.
 * They have their columns' signs, and 2^15 added. Behind the bits of 2^17, such a number is the float 2^17 + 512 + sum / 64. */

enum { STRIP = 64, BIAS = -32768, UPPER_BITS = 0x4800 };

#define SHORTS(at) _mm256_load_si256((const __m256i *)(at))

/* Registers are as wide as those in which the keys are sorted: a load stalls if its bytes come from several recent stores. */
#if defined(__AVX512F__)
#define WIDE(name) _mm512_##name
#define ARRANGED(tile) (tile)
#define JOINED(tile, part, upper) (_mm512_cvtepu16_epi32(tile) | _mm512_set1_epi32((upper) << 16))
typedef __m512 wide;
#else
#define WIDE(name) _mm256_##name
#define ARRANGED(tile) _mm256_permute4x64_epi64(tile, 0xD8) /* so that JOINED finds the entries in order */
#define JOINED(tile, part, upper) \
  ((part) ? _mm256_unpackhi_epi16(tile, _mm256_set1_epi16(upper)) : _mm256_unpacklo_epi16(tile, _mm256_set1_epi16(upper)))
typedef __m256 wide;
#endif

typedef int32_t wide_words __attribute__((vector_size(sizeof(wide)), aligned(4), may_alias));

enum { PART = sizeof(wide) / sizeof(float), PARTS = TILE / PART }; /* entries of a register, and registers of a tile */

/* Whether counts of rows fit shorts, and an entry is zero only if its sum or its factor is. */
static int fits_wide(const float *factors, size_t m) {
  for (size_t i = 0; i < m; i++)
    if (factors[i] != 0 && !(factors[i] >= 0x1p-140f && factors[i] <= 0x1p127f)) return 0;
  return m <= INT16_MAX;
}

/* Stores row i. */
static inline void store_strips(int16_t *strips, size_t m, size_t i, const int16_t *sums, const int16_t *signs) {
  for (size_t c = 0; c < MAX_BLOCK; c += STRIP)
    for (size_t j = 0; j < STRIP; j += TILE) {
      const __m256i biased = _mm256_xor_si256(_mm256_sign_epi16(SHORTS(sums + c + j), SHORTS(signs + c + j)), _mm256_set1_epi16(BIAS));
      _mm256_store_si256((__m256i *)(strips + c * m + i * STRIP + j), ARRANGED(biased));
    }
}

/* A part of a row's tile, times its factor. */
static inline wide wide_entries(__m256i tile, __attribute__((unused)) int part, float factor) {
  return ((wide)JOINED(tile, part, UPPER_BITS) - (0x1p17f + 512)) * factor;
}

static inline wide wide_size(wide x) { return (wide)((wide_words)x & INT32_MAX); }

/* Writes the keys of a tile of a strip, and how many rows are not zero in each column. */
static inline void wide_keys(int32_t *restrict keys, int32_t *restrict moved, const int16_t *tiles, const float *factors, size_t m) {
  __m256i counts = _mm256_set1_epi16((int16_t)m);
  for (size_t i = 0; i < m; i++) {
    const __m256i tile = SHORTS(tiles + i * STRIP);
    counts = _mm256_add_epi16(counts, _mm256_cmpeq_epi16(tile, _mm256_set1_epi16(BIAS)));
    for (int part = 0; part < PARTS; part++) {
      const wide_words bits = (wide_words)wide_entries(tile, part, factors[i]);
      ((wide_words *)(keys + i * TILE))[part] = bits ^ (bits >> 31 & INT32_MAX);
    }
  }
  for (int part = 0; part < PARTS; part++) ((wide_words *)moved)[part] = (wide_words)JOINED(counts, part, 0);
}

/* As add_clipped, for one part of each tile of a strip, and all rows. */
static inline __attribute__((always_inline)) void wide_add(float *out, const int16_t *strip, int part, const float *factors,
                                                           const float *below, const float *above, const Clipping_f32 how) {
  const size_t first = (size_t)part * PART;
  wide totals[STRIP / TILE] = {0};
  for (size_t i = 0; i < how.m; i++) {
    const float factor = factors[i], weight = how.weights[i];
    const int spared = how.spared[i];
    wide lanes[4];
    UNROLLED for (int k = 0; k < 4; k++) lanes[k] = WIDE(loadu_ps)(how.lanes[i][k] + first);
    UNROLLED for (size_t t = 0; t < STRIP / TILE; t++) {
      const wide x = wide_entries(SHORTS(strip + i * STRIP + t * TILE), part, factor);
      const wide low = WIDE(loadu_ps)(below + t * TILE + first), high = WIDE(loadu_ps)(above + t * TILE + first);
      const wide clipped = __builtin_expect(spared, 0) ? x : WIDE(max_ps)(WIDE(min_ps)(x, high), low);
      totals[t] += weight * clipped;
      lanes[0] += wide_size(x), lanes[1] += wide_size(clipped);
      lanes[2] += x * x, lanes[3] += (x - clipped) * (x - clipped);
    }
    UNROLLED for (int k = 0; k < 4; k++) WIDE(storeu_ps)(how.lanes[i][k] + first, lanes[k]);
  }
  UNROLLED for (size_t t = 0; t < STRIP / TILE; t++) WIDE(storeu_ps)(out + t * TILE + first, totals[t]);
}

static void wide_clip(float *out, const uint8_t *exempt, float *below, float *above, int16_t *strips, const Block_f32 block,
                      const Clipping_f32 how) {
  _Alignas(64) int16_t sums[MAX_BLOCK], signs[MAX_BLOCK];
  for (size_t j = 0; j < MAX_BLOCK; j++) signs[j] = (int16_t)(int32_t)(64 * block.signs[j]);
  for (size_t i = 0; i < how.m; i++) {
    write_sums_f32(sums, block, i, how.m);
    store_strips(strips, how.m, i, sums, signs);
  }
  for (size_t j = 0; j < 2 * how.half * TILE; j++) how.keys[j] = INT32_MAX;
  for (size_t c = 0; c < MAX_BLOCK; c += STRIP) {
    const int16_t *strip = strips + c * how.m;
    for (size_t j = 0; j < STRIP; j += TILE) {
      int32_t moved[TILE];
      wide_keys(how.keys, moved, strip + j, block.factors, how.m);
      ranges_of_keys_f32(below + c + j, above + c + j, moved, exempt + c + j, TILE, how);
    }
    UNROLLED for (int part = 0; part < PARTS; part++) wide_add(out + c, strip, part, block.factors, below + c, above + c, how);
  }
}
