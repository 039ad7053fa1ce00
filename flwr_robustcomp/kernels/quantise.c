/* Norms of buckets, and rounding at random to levels of them; see compressors/ops/buckets.py and compressors/ops/buckets.py. */
#include "common.h"

enum { WIDEST = 1 << 12 }; /* coordinates whose squares are added up in one buffer */

/* out[b] = the sum of squares in bucket b, in double precision: the upper half is added to the lower half until one is left.
 * `bucket` is a power of two from 8 up to WIDEST. */
RC_EXPORT void RC(square_buckets)(double *out, const float *x, size_t buckets, size_t bucket) {
  for (size_t b = 0; b < buckets; b++, x += bucket) {
    double sums[WIDEST / 2];
    size_t half = bucket / 2;
    for (size_t j = 0; j < half; j++) sums[j] = (double)x[j] * (double)x[j] + (double)x[j + half] * (double)x[j + half];
    for (half /= 2; half > 1; half /= 2)
      for (size_t j = 0; j < half; j++) sums[j] += sums[j + half];
    out[b] = sums[0] + sums[1];
  }
}

/* out[b] = the largest magnitude in bucket b of d finite entries. */
RC_EXPORT void RC(largest_in_buckets)(float *out, const float *x, size_t d, size_t bucket) {
  for (size_t start = 0; start < d; start += bucket, out++) {
    size_t n = d - start < bucket ? d - start : bucket;
    uint32_t most = 0; /* magnitudes are ordered as their bits are */
    for (size_t j = 0; j < n; j++) {
      uint32_t bits;
      memcpy(&bits, x + start + j, sizeof bits);
      bits &= 0x7FFFFFFF;
      most = bits > most ? bits : most;
    }
    memcpy(out, &most, sizeof most);
  }
}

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
