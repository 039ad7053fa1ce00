/* The kernels of rotation.c for a type; a template, see each_real.h. */
#include "hadamard.h"
#include "packed_signs.h"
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

/* The signs of R x as a bitmap, of zeros at first, and the sum of the magnitudes of each block as sums.py has it. */
RC_EXPORT void RC(NAME(pack_rotated))(uint8_t *bitmap, double *sums, const REAL *x, size_t count, size_t first,
                                      uint64_t seed) {
  uint64_t signs[MAX_BLOCK / 64];
  _Alignas(64) REAL y[MAX_BLOCK];
  double parts[MAX_BLOCK / SHORT + SHORT];
  for (size_t start = 0, size; start < count; start += size) {
    size = next_block(count - start);
    draw(signs, first + start, size, seed);
    NAME(rotated)(y, x + start, size, signs);
    if (size < MAX_BLOCK) {
      NAME(pack_signs)(bitmap, start, y, size);
      *sums++ = size > FEW ? NAME(sum)(parts, y, size) : NAME(wide_sum)(parts, y, size);
      continue;
    }
    for (size_t c = 0; c < LAST; c += NAME(LANES)) {
      NAME(vector) run[8];
      NAME(last_levels)(run, y, c);
      for (size_t i = 0; i < 8; i++) {
        NAME(pack_vector)(bitmap, start + c + i * LAST, run[i]);
        run[i] = NAME(magnitude)(run[i]);
      }
      *(NAME(vector) *)(y + c) = EIGHT(AS_IT_IS, run, 1);
    }
    for (size_t j = 0; j < LAST / 8; j++) parts[j] = EIGHT(AS_IT_IS, y + j, LAST / 8);
    *sums++ = total(parts, LAST / 8);
  }
}

/* As pack_rotated, for `count` full blocks that lie end to end in x, and anywhere in the vector: `blocks` has their numbers. */
RC_EXPORT void RC(NAME(pack_blocks))(uint8_t *bitmap, double *sums, const REAL *x, const int64_t *blocks, size_t count,
                                     uint64_t seed) {
  for (size_t i = 0; i < count; i++)
    RC(NAME(pack_rotated))(bitmap + i * MAX_BLOCK / 8, sums + i, x + i * MAX_BLOCK, MAX_BLOCK, blocks[i] * MAX_BLOCK, seed);
}
