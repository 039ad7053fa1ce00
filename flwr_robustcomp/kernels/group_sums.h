/* Sums of a group's weights, by a byte whose bits say how each weight counts; ops/signs.py has the order.
 *
 * sums[0] has the sums of the first three weights, by the three lowest bits of the byte; sums[1] those of the next three; sums[2]
 * those of the last two, twice. So each fits into a wide register, in which eight coordinates are looked up at once. */
#ifndef ROBUSTCOMP_GROUP_SUMS_H
#define ROBUSTCOMP_GROUP_SUMS_H

#include "bits.h"

#define SUM_FOR(sums, code) ((sums)[0][(code) & 7] + (sums)[1][(code) >> 3 & 7] + (sums)[2][(code) >> 6])

/* Where a bit is not set, a weight counts as -weight. Weights beyond k are zero. */
#define MAKE_SUMS(name, real)                                                                                            \
  static inline void name(real sums[3][8], const real *weights, size_t k) {                                              \
    for (size_t i = 0; i < 3; i++)                                                                                       \
      for (size_t code = 0; code < 8; code++) {                                                                          \
        real terms[3];                                                                                                   \
        for (size_t bit = 0; bit < 3; bit++) {                                                                           \
          real weight = 3 * i + bit < k ? weights[3 * i + bit] : 0;                                                      \
          terms[bit] = code >> bit & 1 ? weight : -weight;                                                               \
        }                                                                                                                \
        sums[i][code] = i < 2 ? terms[0] + terms[1] + terms[2] : terms[0] + terms[1];                                    \
      }                                                                                                                  \
  }

MAKE_SUMS(make_sums_f32, float)
MAKE_SUMS(make_sums_f64, double)

/* out[j] += the sum for codes[j]; each of the 256 sums is computed once. */
#define ADD_SUMS(add_sums, real)                                                                                         \
  static inline void add_sums(real *out, const uint8_t *codes, size_t count, real sums[3][8]) {                          \
    real all[256];                                                                                                       \
    for (size_t code = 0; code < 256; code++) all[code] = SUM_FOR(sums, code);                                           \
    for (size_t j = 0; j < count; j++) out[j] += all[codes[j]];                                                          \
  }

ADD_SUMS(add_sums_f64, double)

#if defined(__AVX2__)
#include <immintrin.h>

static inline __m256 sums_for(const uint8_t *codes, const __m256 sums[3]) {
  __m256i code = _mm256_cvtepu8_epi32(_mm_loadl_epi64((const __m128i *)codes)); /* permutations read the three lowest bits */
  __m256 first = _mm256_permutevar8x32_ps(sums[0], code);
  __m256 second = _mm256_permutevar8x32_ps(sums[1], _mm256_srli_epi32(code, 3));
  return _mm256_add_ps(_mm256_add_ps(first, second), _mm256_permutevar8x32_ps(sums[2], _mm256_srli_epi32(code, 6)));
}

static inline void add_sums_f32(float *out, const uint8_t *codes, size_t count, float sums[3][8]) {
  const __m256 wide[3] = {_mm256_loadu_ps(sums[0]), _mm256_loadu_ps(sums[1]), _mm256_loadu_ps(sums[2])};
  size_t j = 0;
  for (; j + 8 <= count; j += 8) _mm256_storeu_ps(out + j, _mm256_add_ps(_mm256_loadu_ps(out + j), sums_for(codes + j, wide)));
  for (; j < count; j++) out[j] += SUM_FOR(sums, codes[j]);
}

#else
ADD_SUMS(add_sums_f32, float)
#endif

#endif
