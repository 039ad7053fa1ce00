/* The kernels of rotation.c for a type; a template, see each_real.h. */
#include "hadamard.h"
#include "folding.h"

/* What a block is multiplied by on the way in: a power of two, so that no sum is larger than the norm of x. */
static REAL NAME(way_in)(size_t size) {
  REAL factor = 1;
  for (; size > 1; size /= 4) factor /= 2;
  return factor;
}

/* R x of a block, but for the last three levels where the block is full. */
static inline void NAME(rotated)(REAL *y, const REAL *x, size_t size, const uint64_t *signs) {
  NAME(hadamard)(y, x, size, signs, NAME(way_in)(size), size < MAX_BLOCK ? size : LAST);
  if (is_odd(size))
    for (size_t j = 0; j < size; j++) y[j] *= (REAL)ROOT_OF_TWO;
}

/* The vectors of a full block that the last three levels mix. */
static inline void NAME(last_levels)(NAME(vector) run[8], const REAL *y, size_t c) {
  for (int i = 0; i < 8; i++) run[i] = *(const NAME(vector) *)(y + c + i * LAST);
  NAME(three_levels)(run);
}

/* x = factor * s * x, after the last levels */
static inline void NAME(signed_block)(REAL *x, size_t size, const uint64_t *signs, REAL factor) {
  if (size < MAX_BLOCK)
    for (size_t j = 0; j < size; j++) x[j] *= signs[j / 64] >> j % 64 & 1 ? factor : -factor;
  else
    for (size_t c = 0; c < LAST; c += NAME(LANES)) {
      NAME(vector) run[8];
      NAME(last_levels)(run, x, c);
      for (size_t i = 0; i < 8; i++)
        *(NAME(vector) *)(x + c + i * LAST) = NAME(with_signs)(run[i] * factor, signs[(c + i * LAST) / 64] >> c % 64, 0);
    }
}

/* y = R x for `count` coordinates from `first` on. */
RC_EXPORT void RC(NAME(rotate))(REAL *y, const REAL *x, size_t count, size_t first, uint64_t seed) {
  uint64_t signs[MAX_BLOCK / 64];
  for (size_t start = 0, size; start < count; start += size) {
    size = next_block(count - start);
    draw(signs, first + start, size, seed);
    NAME(rotated)(y + start, x + start, size, signs);
    if (size == MAX_BLOCK) NAME(levels)(y + start, size, LAST, size);
  }
}

/* x = R^T y, and block by block times a factor where there are factors. */
RC_EXPORT void RC(NAME(unrotate))(REAL *x, const REAL *y, const REAL *factors, size_t count, size_t first, uint64_t seed) {
  uint64_t signs[MAX_BLOCK / 64];
  for (size_t start = 0, size; start < count; start += size) {
    size = next_block(count - start);
    NAME(rotated)(x + start, y + start, size, NULL);
    draw(signs, first + start, size, seed);
    NAME(signed_block)(x + start, size, signs, factors ? *factors++ : 1);
  }
}
