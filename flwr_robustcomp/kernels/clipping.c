/* Many vectors at a few coordinates: decoding them, and their clipped sum. compressors/arraywise/windows.py and
 * compressors/ops/clipping.py define both, and the order of all additions. */
#include "blocks.h"

enum { TILE = 32 /* coordinates that are sorted together; those of 200 vectors fit the first-level cache */ };

typedef int16_t eight_shorts __attribute__((vector_size(16), aligned(2), may_alias));

#define BUTTERFLY(x, a, b) difference = x[a] - x[b], x[a] += x[b], x[b] = difference
#define THREE_LEVELS(x)                                                            \
  BUTTERFLY(x, 0, 1), BUTTERFLY(x, 2, 3), BUTTERFLY(x, 4, 5), BUTTERFLY(x, 6, 7),  \
  BUTTERFLY(x, 0, 2), BUTTERFLY(x, 1, 3), BUTTERFLY(x, 4, 6), BUTTERFLY(x, 5, 7),  \
  BUTTERFLY(x, 0, 4), BUTTERFLY(x, 1, 5), BUTTERFLY(x, 2, 6), BUTTERFLY(x, 3, 7)

static inline __attribute__((always_inline)) void three_levels_apart(int16_t *restrict y, size_t h) {
  for (size_t start = 0; start < MAX_BLOCK; start += 8 * h)
    for (size_t c = start; c < start + h; c++) {
      int16_t x[8], difference;
      for (size_t i = 0; i < 8; i++) x[i] = y[c + i * h];
      THREE_LEVELS(x);
      for (size_t i = 0; i < 8; i++) y[c + i * h] = x[i];
    }
}

/* y = H q for a full block of up to three planes, from a byte on. The sums are integers below 2^15, so shorts hold them exactly.
 * Row b of the table, shape (256, 8), is H times the signs that the bits of b are. */
static inline __attribute__((always_inline)) void transform_planes(int16_t *restrict y, const uint8_t *const *planes, size_t from,
                                                                   size_t bits, const eight_shorts *restrict table) {
  for (size_t c = 0; c < MAX_BLOCK / 8; c += 8) {
    eight_shorts x[8], difference;
    for (size_t i = 0; i < 8; i++) {
      x[i] = table[planes[bits - 1][from + c + i]];
      for (size_t k = bits - 1; k--;) x[i] += x[i] + table[planes[k][from + c + i]];
    }
    THREE_LEVELS(x);
    for (size_t i = 0; i < 8; i++) ((eight_shorts *)y)[c + i] = x[i];
  }
  three_levels_apart(y, 64);
  three_levels_apart(y, 512);
}

#define TEMPLATE "clipping.h"
#include "each_real.h"
