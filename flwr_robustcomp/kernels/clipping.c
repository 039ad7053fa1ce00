/* The planes of the default compressor: writing them, decoding many vectors at a few coordinates, their products with dense
 * vectors, and their clipped sum. ops/planes.py and ops/clipping.py define all these, and the order of all
 * additions. */
#include "blocks.h"

#if defined(__AVX2__)
#include <immintrin.h>
#endif

enum {
  TILE = 16, /* coordinates that are sorted together; those of 400 vectors fit the first-level cache */
  GROUP = 16, /* vectors that are sorted in registers */
  PADDED = MAX_BLOCK + 32, /* between rows: at a power of two, a column would fall into a few sets of the caches */
  MANY = 1500 /* from so many vectors on, a later tile would leave the cache before its turn */
};

#define LARGEST_KEY (WORD)(sizeof(WORD) == 4 ? INT32_MAX : INT64_MAX)
#define UNROLLED _Pragma("GCC unroll 16")

typedef int16_t eight_shorts __attribute__((vector_size(16), aligned(2), may_alias));

/* H times the signs that the bits of a byte are: entry k adds sign i, or takes it away where i & k has odd parity. */
#define ODD(v) (((v) ^ (v) >> 1 ^ (v) >> 2) & 1)
#define TERM(p, i, k) (((p) >> (i) & 1) == ODD((i) & (k)) ? -1 : 1)
#define FOUR_TERMS(p, k) (TERM(p, 0, k) + TERM(p, 1, k) + TERM(p, 2, k) + TERM(p, 3, k))
#define TERMS(p, k) (FOUR_TERMS(p, k) + TERM(p, 4, k) + TERM(p, 5, k) + TERM(p, 6, k) + TERM(p, 7, k))
#define SIGNS(p) {TERMS(p, 0), TERMS(p, 1), TERMS(p, 2), TERMS(p, 3), TERMS(p, 4), TERMS(p, 5), TERMS(p, 6), TERMS(p, 7)}
_Alignas(16) static const eight_shorts TRANSFORMED[256] = {EACH_BYTE(SIGNS)};

#define BUTTERFLY(x, a, b) difference = x[a] - x[b], x[a] += x[b], x[b] = difference
#define THREE_LEVELS(x)                                                            \
  BUTTERFLY(x, 0, 1), BUTTERFLY(x, 2, 3), BUTTERFLY(x, 4, 5), BUTTERFLY(x, 6, 7),  \
  BUTTERFLY(x, 0, 2), BUTTERFLY(x, 1, 3), BUTTERFLY(x, 4, 6), BUTTERFLY(x, 5, 7),  \
  BUTTERFLY(x, 0, 4), BUTTERFLY(x, 1, 5), BUTTERFLY(x, 2, 6), BUTTERFLY(x, 3, 7)

static inline __attribute__((always_inline)) void three_levels_apart(int16_t *restrict y, size_t h) {
  for (size_t start = 0; start < MAX_BLOCK; start += 8 * h)
    for (size_t c = start; c < start + h; c++) {
      int16_t x[8], difference;
      for (size_t i = 0; i < 8; i++) x[i] = y[c + i * h];
      THREE_LEVELS(x);
      for (size_t i = 0; i < 8; i++) y[c + i * h] = x[i];
    }
}

/* y = H q for a full block of up to three planes, from a byte on. The sums are integers below 2^15, so shorts hold them exactly. */
static inline __attribute__((always_inline)) void transform_planes(int16_t *restrict y, const uint8_t *const *planes, size_t from,
                                                                   size_t bits) {
  for (size_t c = 0; c < MAX_BLOCK / 8; c += 8) {
    eight_shorts x[8], difference;
    for (size_t i = 0; i < 8; i++) {
      x[i] = TRANSFORMED[planes[bits - 1][from + c + i]];
      for (size_t k = bits - 1; k--;) x[i] += x[i] + TRANSFORMED[planes[k][from + c + i]];
    }
    THREE_LEVELS(x);
    for (size_t i = 0; i < 8; i++) ((eight_shorts *)y)[c + i] = x[i];
  }
  three_levels_apart(y, 64);
  three_levels_apart(y, 512);
}

static void transform(int16_t *y, const uint8_t *const *planes, size_t from, size_t bits) {
  if (bits == 2) transform_planes(y, planes, from, 2);
  else if (bits == 1) transform_planes(y, planes, from, 1);
  else transform_planes(y, planes, from, bits);
}

/* Bit k of each of 64 codes. */
static inline uint64_t plane_of(const uint8_t *codes, size_t k) {
  uint64_t word = 0;
#if defined(__AVX2__)
  for (size_t j = 0; j < 64; j += 32) {
    const __m256i on_top = _mm256_slli_epi16(_mm256_loadu_si256((const __m256i *)(codes + j)), 7 - (int)k);
    word |= (uint64_t)(uint32_t)_mm256_movemask_epi8(on_top) << j;
  }
#else
  for (size_t j = 0; j < 64; j += 8) {
    uint64_t eight;
    memcpy(&eight, codes + j, 8);
    word |= (eight >> k & 0x0101010101010101u) * 0x0102040810204080u >> 56 << j;
  }
#endif
  return word;
}

/* Asks the caches for a block of the vector with these planes, if it has any. */
static inline void prefetch_planes(const uint8_t *const *planes, size_t from, size_t bits) {
  for (size_t k = 0; k < bits && planes[0]; k++)
    for (size_t at = 0; at <= MAX_BLOCK / 8; at += 64) __builtin_prefetch(planes[k] + from + at);
}

enum { ROWS = 4, PAIR = 2 }; /* vectors and dense vectors whose products fill a core's registers */

/* out[i][k] = <y_i, x_k> for m vectors and an even number w of dense ones, and squares[i] = <y_i, y_i>. y_i is 64 times the
 * levels of a full block, rotated back; zero without planes. The norm of y_i is below 2^15, and that of x_k must be. */
RC_EXPORT void RC(dot_planes)(int32_t *out, int32_t *squares, const uint8_t *const *planes, const int16_t *x, size_t m, size_t w,
                              size_t bits, size_t start, size_t first, uint64_t seed) {
  _Alignas(64) int16_t y[ROWS][PADDED], signs[MAX_BLOCK];
  uint64_t drawn[MAX_BLOCK / 64];
  draw(drawn, first + start, MAX_BLOCK, seed);
  for (size_t j = 0; j < MAX_BLOCK; j++) signs[j] = drawn[j / 64] >> j % 64 & 1 ? 1 : -1;
  for (size_t top = 0; top < m; top += ROWS) {
    for (size_t r = 0, i = top; r < ROWS; r++, i++) {
      if (i + 1 < m) prefetch_planes(planes + (i + 1) * bits, start / 8, bits);
      if (i < m && planes[i * bits]) transform(y[r], planes + i * bits, start / 8, bits);
      else memset(y[r], 0, sizeof y[r]);
      int32_t square = 0;
      for (size_t j = 0; j < MAX_BLOCK; j++) square += y[r][j] * y[r][j];
      for (size_t j = 0; j < MAX_BLOCK; j++) y[r][j] = (int16_t)(y[r][j] * signs[j]);
      if (i < m) squares[i] = square;
    }
    for (size_t k = 0; k < w; k += PAIR) {
      int32_t sums[ROWS][PAIR] = {{0}};
      for (size_t j = 0; j < MAX_BLOCK; j++)
        UNROLLED for (size_t r = 0; r < ROWS; r++)
          UNROLLED for (size_t p = 0; p < PAIR; p++) sums[r][p] += y[r][j] * x[(k + p) * MAX_BLOCK + j];
      for (size_t r = 0; r < ROWS && top + r < m; r++)
        for (size_t p = 0; p < PAIR; p++) out[(top + r) * w + k + p] = sums[r][p];
    }
  }
}

#define TEMPLATE "clipping.h"
#include "each_real.h"
