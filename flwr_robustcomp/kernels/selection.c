/* The entries of a vector that are large; see compressors/_sparse.py. */
#include "common.h"

enum { RUN = 64 }; /* entries that are compared at a time, without a branch */

/* Write the places of the finite entries whose magnitude is at least *least, in order, and return how many there are. Without
 * their signs, floating-point numbers have the order of the whole numbers of the same bits. */
#define LARGE_ENTRIES(name, whole, magnitude)                                                \
  RC_EXPORT int RC(name)(const whole *x, size_t d, const whole *least, int64_t *places) {    \
    const whole bound = *least & magnitude;                                                  \
    size_t found = 0, i = 0;                                                                 \
    for (; i + RUN <= d; i += RUN) {                                                         \
      uint8_t large[RUN];                                                                    \
      for (int j = 0; j < RUN; j++) large[j] = (x[i + j] & magnitude) >= bound;              \
      for (int j = 0; j < RUN; j += 8) {                                                     \
        uint64_t eight;                                                                      \
        memcpy(&eight, large + j, 8);                                                        \
        for (; eight; eight &= eight - 1)                                                    \
          places[found++] = (int64_t)(i + (size_t)j) + __builtin_ctzll(eight) / 8;           \
      }                                                                                      \
    }                                                                                        \
    for (; i < d; i++)                                                                       \
      if ((x[i] & magnitude) >= bound) places[found++] = (int64_t)i;                         \
    return (int)found;                                                                       \
  }

LARGE_ENTRIES(large_entries_f32, int32_t, INT32_MAX)
LARGE_ENTRIES(large_entries_f64, int64_t, INT64_MAX)
