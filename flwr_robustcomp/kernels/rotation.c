/* The Hadamard rotation of a round; ops/hadamard.py defines it, and the order of all
 * additions. Vectors begin at a coordinate `first` that is a multiple of MAX_BLOCK. */
#include "blocks.h"

#if defined(__AVX__)
#include <immintrin.h>
#endif

enum {
  LAST = MAX_BLOCK / 8 /* how far apart partners are in the first of a full block's last three levels */
};

enum { FOLD, ADD_UNFOLDED, WRITE_UNFOLDED }; /* see Way in ops/folding.py */

static const double ROOT_OF_TWO = 1.4142135623730951;

/* Vectors whose lanes have the top bit where a number is turned round: lane i of place p, where bit i of p is not set. */
#define LOW_MASKS(p) ~(p) << 31, ~(p) >> 1 << 31, ~(p) >> 2 << 31, ~(p) >> 3 << 31
#define F32_MASK(p) {LOW_MASKS(p), LOW_MASKS((p) >> 4)}
#define F64_MASK(p) {~(p) << 63, ~(p) >> 1 << 63, ~(p) >> 2 << 63, ~(p) >> 3 << 63}
_Alignas(32) static const uint32_t MASKS_f32[256][8] = {EACH_BYTE(F32_MASK)};
_Alignas(32) static const uint64_t MASKS_f64[16][4] = {SIXTEEN(F64_MASK, (uint64_t)0)};

static int is_odd(size_t size) { return (size & (size_t)0xAAAAAAAAAAAAAAAAu) != 0; }

#define TEMPLATE "rotation.h"
#include "each_real.h"
