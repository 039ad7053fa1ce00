/* The Hadamard transform of a block, in the order of ops/hadamard.py. A template, see each_real.h. */

typedef REAL NAME(vector) __attribute__((vector_size(32), aligned(sizeof(REAL)), may_alias));
typedef WORD NAME(mask) __attribute__((vector_size(32), may_alias));

enum {
  NAME(LANES) = 32 / sizeof(REAL), /* of a vector */
  NAME(RUN) = 8 * NAME(LANES)      /* neighbours that eight vectors hold */
};

/* Vector i of a run, turned round in the lanes whose bit is not set. */
static inline NAME(vector) NAME(with_signs)(NAME(vector) x, uint64_t signs, size_t i) {
  const void *mask = NAME(MASKS)[signs >> i * NAME(LANES) & ((1 << NAME(LANES)) - 1)];
  return (NAME(vector))((NAME(mask))x ^ *(const NAME(mask) *)mask);
}

/* Replaces x and y by x + y and x - y. */
#define BUTTERFLY(x, y) difference = x - y, x = x + y, y = difference

/* Three levels on eight vectors, neighbours first. */
static inline void NAME(three_levels)(NAME(vector) x[8]) {
  NAME(vector) difference;
  BUTTERFLY(x[0], x[1]), BUTTERFLY(x[2], x[3]), BUTTERFLY(x[4], x[5]), BUTTERFLY(x[6], x[7]);
  BUTTERFLY(x[0], x[2]), BUTTERFLY(x[1], x[3]), BUTTERFLY(x[4], x[6]), BUTTERFLY(x[5], x[7]);
  BUTTERFLY(x[0], x[4]), BUTTERFLY(x[1], x[5]), BUTTERFLY(x[2], x[6]), BUTTERFLY(x[3], x[7]);
}

/* The vector whose lane i is lane i ^ distance of x. */
static inline NAME(vector) NAME(exchanged)(NAME(vector) x, int distance) {
#if defined(__AVX__)
  if (distance * sizeof(REAL) == 16) { /* the one instruction that does it takes eight steps on the first Zen */
    __m256i all = (__m256i)x;
    __m128i low = _mm256_castsi256_si128(all), high = _mm256_extractf128_si256(all, 1);
    return (NAME(vector))_mm256_insertf128_si256(_mm256_castsi128_si256(high), low, 1);
  }
#endif
#if defined(__clang__)
  NAME(vector) y;
  for (int i = 0; i < NAME(LANES); i++) y[i] = x[i ^ distance];
  return y;
#else
  NAME(mask) places;
  for (int i = 0; i < NAME(LANES); i++) places[i] = i ^ distance;
  return __builtin_shuffle(x, places);
#endif
}

/* One level between the lanes of a vector. The upper partner's x - y is computed as (-y) + x, which is the same. */
static inline NAME(vector) NAME(level)(NAME(vector) x, int distance) {
  NAME(mask) upper;
  for (int i = 0; i < NAME(LANES); i++) upper[i] = i & distance ? (WORD)((uint64_t)1 << (8 * sizeof(WORD) - 1)) : 0;
  return NAME(exchanged)(x, distance) + (NAME(vector))((NAME(mask))x ^ upper);
}

/* The levels of a block, shape (size,), whose partners are h, 2 h, ..., end / 2 apart. */
static inline void NAME(levels)(REAL *y, size_t size, size_t h, size_t end) {
  for (; h >= NAME(LANES) && 8 * h <= end; h *= 8)
    for (size_t start = 0; start < size; start += 8 * h)
      for (size_t c = start; c < start + h; c += NAME(LANES)) {
        NAME(vector) x[8];
        for (int i = 0; i < 8; i++) x[i] = *(NAME(vector) *)(y + c + i * h);
        NAME(three_levels)(x);
        for (int i = 0; i < 8; i++) *(NAME(vector) *)(y + c + i * h) = x[i];
      }
  for (; h < end; h *= 2)
    for (size_t start = 0; start < size; start += 2 * h)
      for (size_t c = start; c < start + h; c++) {
        REAL difference;
        BUTTERFLY(y[c], y[c + h]);
      }
}

/* y = H (factor * s * x) for a block whose size is a power of two, but for the levels from `end` on; x may be y.
 * Without signs, s stands for ones. Bit j of the signs is set where s is 1 at coordinate j. */
static inline __attribute__((always_inline)) void NAME(hadamard)(REAL *y, const REAL *x, size_t size, const uint64_t *signs,
                                                                 REAL factor, size_t end) {
  if (size < NAME(RUN)) {
    for (size_t j = 0; j < size; j++) y[j] = x[j] * (!signs || signs[0] >> j & 1 ? factor : -factor);
    NAME(levels)(y, size, 1, end);
    return;
  }
  for (size_t start = 0; start < size; start += NAME(RUN)) {
    NAME(vector) run[8];
    uint64_t bits = signs ? signs[start / 64] >> start % 64 : 0;
    for (size_t i = 0; i < 8; i++) {
      run[i] = ((const NAME(vector) *)(x + start))[i] * factor;
      if (signs) run[i] = NAME(with_signs)(run[i], bits, i);
      run[i] = NAME(level)(NAME(level)(run[i], 1), 2);
      if (NAME(LANES) > 4) run[i] = NAME(level)(run[i], 4);
    }
    NAME(three_levels)(run);
    for (int i = 0; i < 8; i++) ((NAME(vector) *)(y + start))[i] = run[i];
  }
  NAME(levels)(y, size, NAME(RUN), end);
}
