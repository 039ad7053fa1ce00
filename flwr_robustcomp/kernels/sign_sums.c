/* Weighted sums of packed signs; the order of the additions is defined in ops/signs.py. */
#include "group_sums.h"

enum { BLOCK = 2048 }; /* coordinates at a time: their bytes and sums stay in the first-level cache */

/* out[j] += sum_i +-weights[block of j][i] for start <= j < stop. Of n blocks that lie end to end, ends has the ends. */
#define ADD_SIGNS(name, real, make_sums, add_sums)                                                                       \
  RC_EXPORT void RC(name)(real *out, size_t start, size_t stop, const uint8_t *const *bitmaps, size_t m,                 \
                          const real *weights, const int64_t *ends, size_t n) {                                          \
    for (size_t batch = 0; batch < m; batch += BATCH)                                                                    \
      for (size_t j = start, next, block = 0; j < stop; j = next) {                                                      \
        while (block + 1 < n && (size_t)ends[block] <= j) block++;                                                       \
        const real *own = weights + block * m;                                                                           \
        next = j - j % 8 + BLOCK;                                                                                        \
        if (next > (size_t)ends[block]) next = (size_t)ends[block];                                                      \
        if (next > stop) next = stop;                                                                                    \
        for (size_t first = batch; first < m && first < batch + BATCH; first += GROUP) {                                 \
          size_t k = m - first < GROUP ? m - first : GROUP, skipped = j % 8;                                             \
          real sums[3][8];                                                                                               \
          uint8_t codes[BLOCK];                                                                                          \
          for (size_t i = first + GROUP; i < m && i < first + 2 * GROUP; i++) /* too many streams for the processor */   \
            for (size_t at = j / 8; at < next / 8; at += 64) __builtin_prefetch(bitmaps[i] + at);                        \
          make_sums(sums, own + first, k);                                                                               \
          gather(codes, bitmaps + first, k, j / 8, (skipped + next - j + 7) / 8);                                        \
          add_sums(out + j, codes + skipped, next - j, sums);                                                            \
        }                                                                                                                \
      }                                                                                                                  \
  }

ADD_SIGNS(add_signs_f32, float, make_sums_f32, add_sums_f32)
ADD_SIGNS(add_signs_f64, double, make_sums_f64, add_sums_f64)
