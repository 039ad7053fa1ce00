/* Inner products of packed signs with a dense vector; the order of the additions is defined in compressors/ops/signs.py. */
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
