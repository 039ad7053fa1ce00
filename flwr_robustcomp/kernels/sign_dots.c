/* Inner products of packed signs with a dense vector; the order of the additions is defined in ops/signs.py. */
#include "bits.h"

enum {
  WORDS = 8,           /* of coordinates at a time, whose tables stay in the first-level cache */
  QUARTETS = 64 / 4,   /* of a word: four coordinates, whose 16 sums with signs are looked up */
};

/* The sums of four numbers with signs; bit i of a place is the sign of the i-th. */
static inline void tabulate(double sums[16], const double x[4]) {
  double two[4] = {-x[0] - x[1], x[0] - x[1], -x[0] + x[1], x[0] + x[1]}, three[8];
  for (int s = 0; s < 4; s++) three[s] = two[s] - x[2], three[4 + s] = two[s] + x[2];
  for (int s = 0; s < 8; s++) sums[s] = three[s] - x[3], sums[8 + s] = three[s] + x[3];
}

/* The sum of a word's coordinates with the signs of its bits: 16 sums, added in halves. */
static inline double look_up(const double sums[QUARTETS][16], uint64_t word) {
  double terms[8];
  for (int q = 0; q < 8; q++) terms[q] = sums[q][word >> 4 * q & 15] + sums[8 + q][word >> (4 * q + 32) & 15];
  for (int q = 0; q < 4; q++) terms[q] += terms[4 + q];
  return (terms[0] + terms[2]) + (terms[1] + terms[3]);
}

/* out[p][i] += <s_i, x> over the coordinates starts[p] to starts[p + 1] - 1, for the pieces from to to - 1 and m vectors. */
RC_EXPORT void RC(dot_signs)(double *out, size_t from, size_t to, const uint8_t *const *bitmaps, size_t m, const double *x,
                             const int64_t *starts) {
  for (size_t p = from; p < to; p++)
    for (size_t start = (size_t)starts[p], stop, end = (size_t)starts[p + 1]; start < end; start = stop) {
      stop = start + 64 * WORDS < end ? start + 64 * WORDS : end;
      size_t size = stop - start, n = (size + 63) / 64;
      double own[64 * WORDS] = {0}, sums[WORDS][QUARTETS][16];
      memcpy(own, x + start, size * sizeof *x);
      for (size_t q = 0; q < n * QUARTETS; q++) tabulate(sums[q / QUARTETS][q % QUARTETS], own + 4 * q);
      for (size_t i = 0; i < m; i++) {
        uint64_t words[WORDS];
        copy_bits(words, bitmaps[i], start, stop);
        for (size_t w = 0; w < n; w++) out[p * m + i] += look_up(sums[w], words[w]);
      }
    }
}

enum { LANES = 256 }; /* 16-bit words of the largest block */

/* out[i][b] = <s_i, x> over block b, exactly, for m vectors, n blocks of 64 to 4096 coordinates, and integers |x_j| < 2048.
 * Bit k of a word w is (w >> k) - 2 (w >> (k + 1)). So the sum of x over the set bits is that of (w >> k) (x_k - 2 x_(k-1)). It fits
 * into 16 bits, and its terms may wrap around. */
static void dot_batch(int32_t *out, const uint8_t *const *bitmaps, size_t m, const int16_t *x, const int64_t *sizes, size_t n) {
  for (size_t b = 0, start = 0; b < n; start += (size_t)sizes[b++]) {
    const size_t size = (size_t)sizes[b];
    _Alignas(64) uint16_t factors[16][LANES], words[LANES];
    int32_t total = 0;
    for (size_t j = 0; j < size; j++) total += x[start + j];
    for (size_t w = 0; w < size / 16; w++)
      for (size_t k = 0, j = start + 16 * w; k < 16; k++, j++) factors[k][w] = (uint16_t)(x[j] - (k ? 2 * x[j - 1] : 0));
    for (size_t i = 0; i < m; i++) {
      for (size_t line = 0; i + 2 < m && line < size / 8; line += 64) __builtin_prefetch(bitmaps[i + 2] + start / 8 + line);
      memcpy(words, bitmaps[i] + start / 8, size / 8);
      int32_t set = 0;
      for (size_t w = 0; w < size / 16; w++) {
        uint16_t sum = 0, word = words[w];
        _Pragma("GCC unroll 16") for (int k = 0; k < 16; k++, word >>= 1) sum += (uint16_t)((unsigned)word * factors[k][w]);
        set += (int16_t)sum;
      }
      out[i * n + b] = 2 * set - total;
    }
  }
}

/* The same for any number of vectors. */
RC_EXPORT void RC(dot_signs_short)(int32_t *out, const uint8_t *const *bitmaps, size_t m, const int16_t *x, const int64_t *sizes,
                                   size_t n) {
  for (size_t i = 0; i < m; i += BATCH) dot_batch(out + i * n, bitmaps + i, m - i < BATCH ? m - i : BATCH, x, sizes, n);
}
