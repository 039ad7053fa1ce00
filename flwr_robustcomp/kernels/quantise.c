/* Rounding at random to levels of a bucket's norm; see compressors/ops/buckets.py. */
#include "common.h"

/* The 16 bits that the chance of a place begins with; `rest` is what follows them. `scale` is that of `value`. */
static inline int32_t chance(float value, int32_t whole, float scale, float *rest) {
  float parts = (value - (float)whole) * scale;
  int32_t step = (int32_t)(parts < 65535.0f ? parts : 65535.0f);
  *rest = parts - (float)step;
  return step;
}

/* Round |x[j]| times the factor of its bucket at random, to `most` at most, and give it the sign of x[j].
 *
 * With s > 0 the product is a whole number and the chance of the next one; with s = 0 it is 2^16 times the chance of a one. 16
 * drawn bits decide, except at the places that are returned, where the lower number stands: `rests` has what is left of the
 * chance there. */
RC_EXPORT size_t RC(round_levels)(int16_t *levels, uint32_t *places, float *rests, const float *x, const float *factors,
                                  const uint16_t *drawn, size_t d, size_t bucket, size_t s) {
  size_t found = 0;
  const int32_t most = s ? (int32_t)s : 1, split = s ? -1 : 0;
  const float scale = s ? 65536.0f : 1.0f;
  for (size_t start = 0, next; start < d; start = next) {
    float factor = factors[start / bucket], rest;
    size_t n = bucket - start % bucket;
    next = d - start < n ? d : start + n;
    int32_t equal = 0;
    for (size_t j = start; j < next; j++) {
      float value = (x[j] < 0 ? -x[j] : x[j]) * factor;
      int32_t whole = (int32_t)value & split, step = chance(value, whole, scale, &rest);
      int32_t level = whole + (drawn[j] < step);
      equal |= drawn[j] == step;
      level = level < most ? level : most;
      levels[j] = (int16_t)(x[j] < 0 ? -level : level);
    }
    for (size_t j = start; equal && j < next; j++) {
      float value = (x[j] < 0 ? -x[j] : x[j]) * factor;
      if (drawn[j] != chance(value, (int32_t)value & split, scale, &rest)) continue;
      places[found] = (uint32_t)j;
      rests[found++] = rest;
    }
  }
  return found;
}
