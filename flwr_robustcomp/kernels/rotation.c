/* The Hadamard rotation of a round, and what is packed in its basis; compressors/ops/hadamard.py defines both, and the order of all
 * additions. Vectors begin at a coordinate `first` that is a multiple of MAX_BLOCK. */
#include "blocks.h"
#include "sums.h"

#if defined(__AVX__)
#include <immintrin.h>
#endif

enum {
  FEW = 512, /* entries up to which all are added in double precision, see compressors/ops/norms.py */
  LAST = MAX_BLOCK / 8 /* how far apart partners are in the first of a full block's last three levels */
};

static const double ROOT_OF_TWO = 1.4142135623730951;

/* Vectors whose lanes have the top bit where a number is turned round: lane i of place p, where bit i of p is not set. */
#define LOW_MASKS(p) ~(p) << 31, ~(p) >> 1 << 31, ~(p) >> 2 << 31, ~(p) >> 3 << 31
#define F32_MASK(p) {LOW_MASKS(p), LOW_MASKS((p) >> 4)}
#define F64_MASK(p) {~(p) << 63, ~(p) >> 1 << 63, ~(p) >> 2 << 63, ~(p) >> 3 << 63}
#define FOUR(of, p) of(p), of(p + 1), of(p + 2), of(p + 3)
#define SIXTEEN(of, p) FOUR(of, p), FOUR(of, p + 4), FOUR(of, p + 8), FOUR(of, p + 12)
#define SIXTY_FOUR(of, p) SIXTEEN(of, p), SIXTEEN(of, p + 16), SIXTEEN(of, p + 32), SIXTEEN(of, p + 48)
_Alignas(32) static const uint32_t MASKS_f32[256][8] = {
    SIXTY_FOUR(F32_MASK, 0u), SIXTY_FOUR(F32_MASK, 64u), SIXTY_FOUR(F32_MASK, 128u), SIXTY_FOUR(F32_MASK, 192u)};
_Alignas(32) static const uint64_t MASKS_f64[16][4] = {SIXTEEN(F64_MASK, (uint64_t)0)};

/* H times the signs that the bits of a place are: entry k adds sign i, or takes it away where i & k has odd parity. */
#define ODD(v) (((v) ^ (v) >> 1 ^ (v) >> 2) & 1)
#define TERM(p, i, k) (((p) >> (i) & 1) == ODD((i) & (k)) ? -1 : 1)
#define FOUR_TERMS(p, k) (TERM(p, 0, k) + TERM(p, 1, k) + TERM(p, 2, k) + TERM(p, 3, k))
#define TERMS(p, k) (FOUR_TERMS(p, k) + TERM(p, 4, k) + TERM(p, 5, k) + TERM(p, 6, k) + TERM(p, 7, k))
#define F32_SIGNS(p) {TERMS(p, 0), TERMS(p, 1), TERMS(p, 2), TERMS(p, 3), TERMS(p, 4), TERMS(p, 5), TERMS(p, 6), TERMS(p, 7)}
#define F64_SIGNS(p) {FOUR_TERMS(p, 0), FOUR_TERMS(p, 1), FOUR_TERMS(p, 2), FOUR_TERMS(p, 3)}
_Alignas(32) static const float TRANSFORMED_f32[256][8] = {
    SIXTY_FOUR(F32_SIGNS, 0), SIXTY_FOUR(F32_SIGNS, 64), SIXTY_FOUR(F32_SIGNS, 128), SIXTY_FOUR(F32_SIGNS, 192)};
_Alignas(32) static const double TRANSFORMED_f64[16][4] = {SIXTEEN(F64_SIGNS, 0)};

#if defined(__AVX__)
#define not_negative_f32(y) _mm256_movemask_ps(_mm256_cmp_ps(y, _mm256_setzero_ps(), _CMP_GE_OQ))
#define not_negative_f64(y) _mm256_movemask_pd(_mm256_cmp_pd(y, _mm256_setzero_pd(), _CMP_GE_OQ))
#endif

static int is_odd(size_t size) { return (size & (size_t)0xAAAAAAAAAAAAAAAAu) != 0; }

/* The signs of a round from a coordinate on, see randomness.random_signs. */
static void draw(uint64_t *signs, size_t from, size_t size, uint64_t seed) {
  for (size_t i = 0; 64 * i < size; i++) {
    uint64_t z = seed + (from / 64 + i + 1) * 0x9E3779B97F4A7C15u;
    z = (z ^ z >> 30) * 0xBF58476D1CE4E5B9u;
    z = (z ^ z >> 27) * 0x94D049BB133111EBu;
    signs[i] = (z ^ z >> 31) >> from % 64;
  }
}

/* The signs that a bitmap has from a coordinate on. */
static void read_signs(uint64_t *signs, const uint8_t *bitmap, size_t from, size_t size) {
  if (size < 64) {
    signs[0] = 0;
    for (size_t j = 0; j < size; j++) signs[0] |= (uint64_t)(bitmap[(from + j) / 8] >> (from + j) % 8 & 1) << j;
    return;
  }
  for (size_t i = 0; i < size / 64; i++) {
    const uint8_t *b = bitmap + from / 8 + 8 * i;
    signs[i] = (uint64_t)b[0] | (uint64_t)b[1] << 8 | (uint64_t)b[2] << 16 | (uint64_t)b[3] << 24 | (uint64_t)b[4] << 32 |
               (uint64_t)b[5] << 40 | (uint64_t)b[6] << 48 | (uint64_t)b[7] << 56;
  }
}

SUM_OF(sum_f32, float, float, ABS_f32)
SUM_OF(wide_sum_f32, float, double, ABS_f64)
SUM_OF(sum_f64, double, double, ABS_f64)
#define wide_sum_f64 sum_f64

#define TEMPLATE "rotation.h"
#include "each_real.h"
