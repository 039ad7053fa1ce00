/* Sums of sparse vectors; the order of the additions is defined in compressors/ops/sparse.py. */
#include "common.h"

enum { AHEAD = 32 }; /* entries whose place in the sum is asked for before its turn: positions jump over what a processor foresees */

/* out[positions[i]] += weight * values[i]; no position comes twice. */
#define ADD_ENTRIES(name, real)                                                                                    \
  RC_EXPORT void RC(name)(real *out, const int64_t *positions, const real *values, size_t k, const real *weight) { \
    for (size_t i = 0; i < k; i++) {                                                                               \
      if (i + AHEAD < k) __builtin_prefetch(out + positions[i + AHEAD], 1);                                        \
      out[positions[i]] += *weight * values[i];                                                                    \
    }                                                                                                              \
  }

ADD_ENTRIES(add_entries_f32, float)
ADD_ENTRIES(add_entries_f64, double)
