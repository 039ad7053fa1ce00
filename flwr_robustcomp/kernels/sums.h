/* Sums by halves, whose order ops/norms.py defines. */
#include "common.h"

/* The sum by halves of eight entries of x, n apart. */
#define EIGHT(of, x, n)                                                              \
  (((of((x)[0]) + of((x)[4 * (n)])) + (of((x)[2 * (n)]) + of((x)[6 * (n)]))) + \
   ((of((x)[n]) + of((x)[5 * (n)])) + (of((x)[3 * (n)]) + of((x)[7 * (n)]))))

enum {
  COLUMNS = 1 << 16, /* at a time, see _BLOCK in ops/norms.py */
  SHORT = 64         /* entries that are added before doubles are */
};

/* The upper half is added to the lower one until one number is left; the lower half is a power of two. */
static inline double total(double *parts, size_t n) {
  if (!n) return 0;
  while (n > 1) {
    size_t half = 1;
    while (2 * half < n) half *= 2;
    for (size_t j = half; j < n; j++) parts[j - half] += parts[j];
    n = half;
  }
  return parts[0];
}

#define AS_IT_IS(x) (x)

/* Defines name(parts, x, d): the sum over d entries of a function, in `real` for 64 entries at a time and then in double.
 * parts has room for d / 64 + 63 numbers. */
#define SUM_OF(name, type, real, of)                                                                  \
  static inline double name(double *parts, const type *x, size_t d) {                                 \
    real eights[COLUMNS / 8];                                                                         \
    size_t whole = d - d % SHORT, n = 0;                                                              \
    for (size_t start = 0; start < whole; start += COLUMNS) {                                         \
      size_t eighth = (whole - start < COLUMNS ? whole - start : COLUMNS) / 8;                        \
      for (size_t j = 0; j < eighth; j++) eights[j] = EIGHT(of, x + start + j, eighth);               \
      for (size_t j = 0; j < eighth / 8; j++) parts[n++] = EIGHT(AS_IT_IS, eights + j, eighth / 8); \
    }                                                                                                 \
    for (size_t j = whole; j < d; j++) parts[n++] = of##_wide(x[j]);                                  \
    return total(parts, n);                                                                           \
  }

#define ABS_f32(x) __builtin_fabsf(x)
#define ABS_f32_wide(x) (double)__builtin_fabsf(x)
#define ABS_f64(x) __builtin_fabs(x)
#define ABS_f64_wide(x) __builtin_fabs(x)
#define SQUARE_f32(x) ((x) * (x))
#define SQUARE_f32_wide(x) ((double)(x) * (double)(x))
#define SQUARE_f64(x) ((double)(x) * (double)(x))
#define SQUARE_f64_wide(x) ((double)(x) * (double)(x))
