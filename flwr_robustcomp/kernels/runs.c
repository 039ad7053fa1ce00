/* Runs of neighbouring entries, see ops/runs.py. Run i has lengths[i] entries of `width` bytes from starts[i] on. */
#include "common.h"

/* Copies runs from one array to another; without a source it writes zeros. */
RC_EXPORT void RC(copy_runs)(uint8_t *target, const int64_t *target_starts, const uint8_t *source, const int64_t *source_starts,
                             const int64_t *lengths, size_t runs, size_t width) {
  for (size_t i = 0; i < runs; i++) {
    uint8_t *to = target + (size_t)target_starts[i] * width;
    if (source) memcpy(to, source + (size_t)source_starts[i] * width, (size_t)lengths[i] * width);
    else memset(to, 0, (size_t)lengths[i] * width);
  }
}

enum { STRIDE = 64 }; /* entries that are compared at once */

/* Whether each run has an entry that is not zero. Most runs show it at once, and the rest of them is not read. */
#define ANY_IN_RUNS(name, real)                                                                                   \
  RC_EXPORT void RC(name)(uint8_t *out, const real *x, const int64_t *starts, const int64_t *lengths, size_t runs) { \
    for (size_t i = 0; i < runs; i++) {                                                                           \
      const real *next = x + starts[i], *end = next + lengths[i];                                                 \
      int any = *next != 0;                                                                                       \
      for (; !any && end - next >= STRIDE; next += STRIDE)                                                        \
        for (int j = 0; j < STRIDE; j++) any |= next[j] != 0;                                                     \
      for (; !any && next < end; next++) any = *next != 0;                                                        \
      out[i] = (uint8_t)any;                                                                                      \
    }                                                                                                             \
  }

ANY_IN_RUNS(any_in_runs_f32, float)
ANY_IN_RUNS(any_in_runs_f64, double)
