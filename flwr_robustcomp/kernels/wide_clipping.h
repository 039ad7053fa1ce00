/* The clipped sum of a packed block in float, for AVX2. It gives the bits of clip in clipping.h, which includes it.
 *
 * The integer sums are stored by strips, shape (strips, m, STRIP), so that a strip is sorted and added while it is in the cache.
 * They have their columns' signs, and 2^15 added. Behind the bits of 2^17, such a number is the float 2^17 + 512 + sum / 64. */

enum { STRIP = 64, BIAS = -32768, UPPER_BITS = 0x4800 };

#define SHORTS(at) _mm256_load_si256((const __m256i *)(at))

/* Whether counts of rows fit shorts, and an entry is zero only if its sum or its factor is. */
static int fits_wide(const float *factors, size_t m) {
  for (size_t i = 0; i < m; i++)
    if (factors[i] != 0 && !(factors[i] >= 0x1p-140f && factors[i] <= 0x1p127f)) return 0;
  return m <= INT16_MAX;
}

/* Stores row i. Quarters 1 and 2 of each tile change places, which wide_entries undoes. */
static inline void store_strips(int16_t *strips, size_t m, size_t i, const int16_t *sums, const int16_t *signs) {
  for (size_t c = 0; c < MAX_BLOCK; c += STRIP)
    for (size_t j = 0; j < STRIP; j += TILE) {
      const __m256i biased = _mm256_xor_si256(_mm256_sign_epi16(SHORTS(sums + c + j), SHORTS(signs + c + j)), _mm256_set1_epi16(BIAS));
      _mm256_store_si256((__m256i *)(strips + c * m + i * STRIP + j), _mm256_permute4x64_epi64(biased, 0xD8));
    }
}

/* The first or the second half of a row's tile, times its factor. */
static inline __m256 wide_entries(__m256i tile, int second, __m256 factor) {
  const __m256i upper = _mm256_set1_epi16(UPPER_BITS);
  const __m256i bits = second ? _mm256_unpackhi_epi16(tile, upper) : _mm256_unpacklo_epi16(tile, upper);
  return (_mm256_castsi256_ps(bits) - _mm256_set1_ps(0x1p17f + 512)) * factor;
}

/* Writes the keys of a tile of a strip, and how many rows are not zero in each column. */
static inline void wide_keys(int32_t *restrict keys, int32_t *restrict moved, const int16_t *tiles, const float *factors, size_t m) {
  __m256i counts = _mm256_set1_epi16((int16_t)m);
  for (size_t i = 0; i < m; i++) {
    const __m256i tile = SHORTS(tiles + i * STRIP);
    counts = _mm256_add_epi16(counts, _mm256_cmpeq_epi16(tile, _mm256_set1_epi16(BIAS)));
    for (int second = 0; second < 2; second++) {
      const __m256i bits = _mm256_castps_si256(wide_entries(tile, second, _mm256_set1_ps(factors[i])));
      _mm256_store_si256((__m256i *)(keys + i * TILE) + second, bits ^ _mm256_srli_epi32(_mm256_srai_epi32(bits, 31), 1));
    }
  }
  _mm256_storeu_si256((__m256i *)moved, _mm256_unpacklo_epi16(counts, _mm256_setzero_si256()));
  _mm256_storeu_si256((__m256i *)moved + 1, _mm256_unpackhi_epi16(counts, _mm256_setzero_si256()));
}

/* As add_clipped, for the first or the second halves of the tiles of a strip, and all rows. */
static inline __attribute__((always_inline)) void wide_add(float *out, const int16_t *strip, int second, const float *factors,
                                                           const float *below, const float *above, const Clipping_f32 how) {
  const __m256 magnitude = _mm256_castsi256_ps(_mm256_set1_epi32(INT32_MAX));
  const size_t first = second ? TILE / 2 : 0;
  __m256 totals[STRIP / TILE] = {0};
  for (size_t i = 0; i < how.m; i++) {
    const __m256 factor = _mm256_set1_ps(factors[i]), weight = _mm256_set1_ps(how.weights[i]);
    const int spared = how.spared[i];
    __m256 lanes[4];
    UNROLLED for (int k = 0; k < 4; k++) lanes[k] = _mm256_loadu_ps(how.lanes[i][k] + first);
    UNROLLED for (size_t t = 0; t < STRIP / TILE; t++) {
      const __m256 x = wide_entries(SHORTS(strip + i * STRIP + t * TILE), second, factor);
      const __m256 low = _mm256_loadu_ps(below + t * TILE + first), high = _mm256_loadu_ps(above + t * TILE + first);
      const __m256 clipped = __builtin_expect(spared, 0) ? x : _mm256_max_ps(_mm256_min_ps(x, high), low);
      totals[t] += weight * clipped;
      lanes[0] += _mm256_and_ps(x, magnitude), lanes[1] += _mm256_and_ps(clipped, magnitude);
      lanes[2] += x * x, lanes[3] += (x - clipped) * (x - clipped);
    }
    UNROLLED for (int k = 0; k < 4; k++) _mm256_storeu_ps(how.lanes[i][k] + first, lanes[k]);
  }
  UNROLLED for (size_t t = 0; t < STRIP / TILE; t++) _mm256_storeu_ps(out + t * TILE + first, totals[t]);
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
    wide_add(out + c, strip, 0, block.factors, below + c, above + c, how);
    wide_add(out + c, strip, 1, block.factors, below + c, above + c, how);
  }
}
