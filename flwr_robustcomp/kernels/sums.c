/* Sums of magnitudes and squares over the rows of a matrix, and the largest magnitude of a vector. */
#include "sums.h"

/* sums[i] = the sum over row i of k rows of d entries */
#define ROWS(name, type, real, of)                                                                      \
  SUM_OF(name##_of_row, type, real, of)                                                                 \
  RC_EXPORT void RC(name)(double *sums, double *parts, const type *x, size_t k, size_t d) {             \
    for (size_t i = 0; i < k; i++) sums[i] = name##_of_row(parts, x + i * d, d);                        \
  }

ROWS(magnitudes_f32, float, float, ABS_f32)
ROWS(squares_f32, float, float, SQUARE_f32)
ROWS(wide_magnitudes_f32, float, double, ABS_f64)
ROWS(wide_squares_f32, float, double, SQUARE_f64)
ROWS(wide_magnitudes_f64, double, double, ABS_f64)
ROWS(wide_squares_f64, double, double, SQUARE_f64)

/* *sum = the total of the squares of n <= 4096 entries, see _LONG in ops/norms.py. */
#define FOLDED_SQUARES(name, real)                                         \
  RC_EXPORT void RC(name)(double *sum, const real *x, size_t n) {          \
    double parts[4096];                                                    \
    for (size_t j = 0; j < n; j++) parts[j] = (double)x[j] * (double)x[j]; \
    *sum = total(parts, n);                                                \
  }

FOLDED_SQUARES(folded_squares_f32, float)
FOLDED_SQUARES(folded_squares_f64, double)

/* max |x| of each bucket, or NaN: without their signs, numbers are ordered as their bits are, and NaN is above infinity. */
#define LARGEST(name, real, word)                                                     \
  RC_EXPORT void RC(name)(real *largest, const real *x, size_t d, size_t bucket) {    \
    for (size_t start = 0; start < d; start += bucket) {                              \
      word most = 0, bits;                                                            \
      for (size_t j = start, stop = d - j < bucket ? d : j + bucket; j < stop; j++) { \
        memcpy(&bits, x + j, sizeof bits);                                            \
        bits &= (word)(~(uint64_t)0 >> 1 >> 8 * (8 - sizeof bits));                   \
        most = bits > most ? bits : most;                                             \
      }                                                                               \
      memcpy(largest++, &most, sizeof most);                                          \
    }                                                                                 \
  }

LARGEST(largest_f32, float, int32_t)
LARGEST(largest_f64, double, int64_t)
