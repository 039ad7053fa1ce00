/* The kernels of clipping.c for a type; a template, see each_real.h. */

void RC(NAME(unrotate))(REAL *x, const REAL *y, const REAL *factors, size_t count, size_t first, uint64_t seed);

/* Rounds `count` blocks of y, each times its factor, to 2^bits levels q. Writes their planes, `words` apart, and y q / 2 over y. */
RC_EXPORT void RC(NAME(round_to_planes))(uint64_t *planes, REAL *y, const REAL *factors, size_t count, size_t size, size_t bits,
                                         size_t words) {
  const int32_t half = 1 << (bits - 1);
  for (size_t w = 0; w < count * size / 64; w++, y += 64) {
    const REAL factor = factors[64 * w / size];
    uint8_t codes[64];
    for (size_t j = 0; j < 64; j++) { /* no entry is more than 64 spreads, so its cell fits an integer */
      const REAL cell = y[j] * factor;
      int32_t level = (int32_t)cell - ((REAL)(int32_t)cell > cell);
      level = level < -half ? -half : level, level = level < half ? level : half - 1;
      codes[j] = (uint8_t)(level + half), y[j] *= (REAL)level + (REAL)0.5;
    }
    for (size_t k = 0; k < bits; k++) planes[k * words + w] = plane_of(codes, k);
  }
}

/* Writes the levels of `count` coordinates from a byte on. */
static void NAME(write_levels)(REAL *restrict out, const uint8_t *const *planes, size_t from, size_t bits, size_t count) {
  for (size_t c = 0; c + 32 <= count; c += 32) {
    for (size_t j = 0; j < 32; j++) out[c + j] = (REAL)(1 - (1 << bits));
    for (size_t k = 0; k < bits; k++) {
      uint32_t word;
      memcpy(&word, planes[k] + from + c / 8, sizeof word);
      for (uint32_t j = 0; j < 32; j++) out[c + j] += (REAL)(int32_t)((word >> j & 1) << (k + 1));
    }
  }
}

/* Writes the signs of a full block, which all vectors share, times H's factor of 1 / 64. */
static void NAME(write_signs)(REAL *signs, size_t first, uint64_t seed) {
  uint64_t drawn[MAX_BLOCK / 64];
  draw(drawn, first, MAX_BLOCK, seed);
  for (size_t w = 0; w < MAX_BLOCK / 32; w++) {
    const uint32_t word = (uint32_t)(drawn[w / 2] >> w % 2 * 32);
    EACH_LANE for (uint32_t j = 0; j < 32; j++) signs[32 * w + j] = (REAL)((int32_t)(word >> j & 1) * 2 - 1) / 64;
  }
}

/* Decodes `count` coordinates from `start` on of m vectors into the rows of out, shape (m, count). Vector i has the planes
 * i bits to (i + 1) bits, or null pointers if its row is to stay, and a factor for each of its `blocks`. */
RC_EXPORT void RC(NAME(unpack_planes))(REAL *out, const uint8_t *const *planes, const REAL *factors, size_t m, size_t bits,
                                       size_t blocks, size_t start, size_t count, size_t first, uint64_t seed) {
  _Alignas(64) int16_t sums[MAX_BLOCK];
  _Alignas(64) REAL signs[MAX_BLOCK];
  size_t c = 0;
  for (; bits < 4 && c + MAX_BLOCK <= count; c += MAX_BLOCK) {
    NAME(write_signs)(signs, first + start + c, seed);
    for (size_t i = 0; i < m; i++) {
      const uint8_t *const *own = planes + i * bits;
      if (!own[0]) continue;
      transform(sums, own, (start + c) / 8, bits);
      const REAL factor = factors[i * blocks + (start + c) / MAX_BLOCK];
      REAL *restrict row = out + i * count + c;
      for (size_t j = 0; j < MAX_BLOCK; j++) row[j] = sums[j] * signs[j] * factor;
    }
  }
  for (size_t i = 0; c < count && i < m; i++) {
    if (!planes[i * bits]) continue;
    REAL *row = out + i * count + c;
    NAME(write_levels)(row, planes + i * bits, (start + c) / 8, bits, count - c);
    RC(NAME(unrotate))(row, row, factors + i * blocks + (start + c) / MAX_BLOCK, count - c, first + start + c, seed);
  }
}

static inline REAL NAME(size_of)(REAL x) { return sizeof x == 4 ? (REAL)__builtin_fabsf((float)x) : (REAL)__builtin_fabs(x); }
static inline REAL NAME(larger)(REAL x, REAL y) { return x > y ? x : y; }
static inline REAL NAME(smaller)(REAL x, REAL y) { return x < y ? x : y; }

/* Integers in the order of the reals, and back. Compilers sort integers without a branch, which they do not do for reals. */
static inline WORD NAME(flipped)(WORD bits) {
  return bits ^ (bits >> (8 * sizeof bits - 1) & LARGEST_KEY);
}

static inline WORD NAME(key_of)(REAL x) {
  WORD bits;
  memcpy(&bits, &x, sizeof x);
  return NAME(flipped)(bits);
}

static inline REAL NAME(real_of)(WORD key) {
  const WORD bits = NAME(flipped)(key);
  REAL x;
  memcpy(&x, &bits, sizeof x);
  return x;
}

/* Puts n rows of a tile in order, in registers: the first n / 2 from `low` on and the others from `high` on, `stride` rows apart.
 * Runs of `sorted` rows are in order already and are merged as by Batcher (1968); with 0 the rows are one bitonic sequence. */
static inline __attribute__((always_inline)) void NAME(order)(WORD *low, WORD *high, size_t stride, int n, int sorted) {
  EACH_LANE
  for (size_t j = 0; j < TILE; j++) {
    WORD x[GROUP];
    UNROLLED for (int i = 0; i < n; i++) x[i] = (i < n / 2 ? low : high)[i % (n / 2) * stride * TILE + j];
    UNROLLED for (int level = 0; level < 16; level++) {
      const int run = 1 << level / 4, gap = run >> level % 4;
      if (!gap || run >= n || run < (sorted ? sorted : n / 2)) continue;
      UNROLLED for (int i = 0; i < n; i++)
        if (i / gap % 2 == (sorted && gap < run) && i / (2 * run) == (i + gap) / (2 * run)) {
          const WORD a = x[i], b = x[i + gap];
          x[i] = a < b ? a : b, x[i + gap] = a < b ? b : a;
        }
    }
    UNROLLED for (int i = 0; i < n; i++) (i < n / 2 ? low : high)[i % (n / 2) * stride * TILE + j] = x[i];
  }
}

#define ORDER(n, sorted, low, high, stride) NAME(order)(keys + (low) * TILE, keys + (high) * TILE, stride, n, sorted)

/* Sorts both halves of a tile, shape (2 half, TILE), by a bitonic network. The rows from m on hold the largest key. */
static void NAME(sort_halves)(WORD *keys, size_t m, size_t half) {
  for (size_t i = 0; i < m; i += GROUP)
    if (m - i > 8) ORDER(GROUP, 1, i, i + GROUP / 2, 1);
    else if (m - i > 4) ORDER(8, 1, i, i + 4, 1);
    else ORDER(4, 1, i, i + 2, 1);
  for (size_t size = 2 * GROUP; size <= half; size *= 2)
    for (size_t first = 0; first + size / 2 < m; first += size) {
      size_t left = size / GROUP; /* rows of the bitonic runs that a pass leaves */
      for (size_t i = 0; i < left; i++) ORDER(GROUP, GROUP / 2, first + i, first + size / 2 + left - 1 - i, left);
      for (; left > 1; left /= GROUP)
        for (size_t i = first; i < first + size && i < m; i += left) {
          if (left == 2) ORDER(2, 0, i, i + 1, 1);
          if (left == 4) ORDER(4, 0, i, i + 2, 1);
          if (left == 8) ORDER(8, 0, i, i + 4, 1);
          for (size_t k = i; k < i + left / GROUP; k++) ORDER(GROUP, 0, k, k + left / 2, left / GROUP);
        }
    }
}

/* Returns the n-th smallest keys of the sorted halves: the least maximum of i keys from one and n - i from the other. */
static inline const WORD *NAME(select)(WORD *restrict out, const WORD *keys, size_t m, size_t half, size_t n) {
  if (m <= half) return keys + (n - 1) * TILE;
  const size_t upper = m - half;
  for (size_t j = 0; j < TILE; j++) out[j] = LARGEST_KEY;
  for (size_t i = n > upper ? n - upper : 0; i <= n && i <= half; i++) {
    const WORD *x = keys + (i ? i - 1 : half + n - 1) * TILE, *y = i < n ? keys + (half + n - i - 1) * TILE : x;
    EACH_LANE
    for (size_t j = 0; j < TILE; j++) {
      const WORD larger = x[j] > y[j] ? x[j] : y[j];
      out[j] = larger < out[j] ? larger : out[j];
    }
  }
  return out;
}

/* m rows, `stride` entries apart: either reals, or `packed`, as integer sums with a sign for each column and a factor for each row. */
typedef struct {
  const int packed;
  const size_t stride;
  const REAL *values, *signs, *factors;
  const int16_t *sums;
} NAME(Rows);

static inline __attribute__((always_inline)) REAL NAME(entry)(const NAME(Rows) rows, size_t i, size_t c) {
  return rows.packed ? rows.sums[i * rows.stride + c] * rows.signs[c] * rows.factors[i] : rows.values[i * rows.stride + c];
}

/* What a clipped sum of m rows needs besides them. sums is (m, 4), and limits has the widening and the floor. keys, shape
 * (2 half + 1, TILE), and lanes are room; half is a power of two, at least GROUP and m / 2. */
typedef struct {
  double *sums;
  WORD *keys;
  REAL (*lanes)[4][TILE];
  const REAL *weights, *limits;
  const uint8_t *spared;
  size_t m, half, trim;
} NAME(Clipping);

/* Writes the ranges of n coordinates, at most a tile, from their keys and from how many rows have `moved` them. */
static inline __attribute__((always_inline)) void NAME(ranges_of_keys)(REAL *restrict below, REAL *restrict above, const WORD *moved,
                                                                       const uint8_t *exempt, size_t n, const NAME(Clipping) how) {
  const REAL widening = how.limits[0], floor = how.limits[1], widened = floor + widening * floor;
  WORD found[2][TILE], counted[TILE];
  WORD *keys = how.keys;
  if (how.m <= 4) ORDER(4, 1, 0, 2, 1); /* in less time than the call takes */
  else NAME(sort_halves)(keys, how.m, how.half);
  const WORD *lows = NAME(select)(found[0], how.keys, how.m, how.half, how.trim + 1);
  const WORD *highs = NAME(select)(found[1], how.keys, how.m, how.half, how.m - how.trim);
  for (size_t j = 0; j < n; j++) counted[j] = exempt[j] - 1; /* all bits, or none */
  EACH_LANE
  for (size_t j = 0; j < n; j++) {
    const REAL high = NAME(real_of)(highs[j]), low = NAME(real_of)(lows[j]);
    const REAL size = NAME(larger)(high, -low), room = widening * size, quiet = size < floor ? widened : 0;
    const REAL least = 2 * (moved[j] & counted[j]) > (WORD)how.m ? quiet : (REAL)__builtin_inf();
    above[j] = NAME(larger)(high + room, least), below[j] = -NAME(larger)(room - low, least);
  }
}

/* The same from the rows, for the coordinates from c on. */
static inline __attribute__((always_inline)) void NAME(ranges)(REAL *restrict below, REAL *restrict above, const NAME(Rows) rows,
                                                               const uint8_t *exempt, size_t c, size_t n, const NAME(Clipping) how) {
  const size_t m = how.m;
  WORD moved[TILE] = {0}, *keys = how.keys;
  for (size_t i = 0; i < m; i++) {
    const size_t ahead = m < MANY ? i * rows.stride + c + 2 * TILE : (i + 24 < m ? i + 24 : i) * rows.stride + c;
    __builtin_prefetch(rows.packed ? (const void *)(rows.sums + ahead) : (const void *)(rows.values + ahead));
    EACH_LANE
    for (size_t j = 0; j < n; j++) {
      const REAL x = NAME(entry)(rows, i, c + j);
      keys[i * TILE + j] = NAME(key_of)(x), moved[j] += x != 0;
    }
  }
  NAME(ranges_of_keys)(below, above, moved, exempt, n, how);
}

/* Adds n clipped entries of row i to out, and to each lane the magnitude before and after, the square, and that of what is cut off. */
static inline __attribute__((always_inline)) void NAME(add_clipped)(REAL *restrict out, REAL lanes[4][TILE], const NAME(Rows) rows,
                                                                    size_t i, size_t c, size_t n, const REAL *below,
                                                                    const REAL *above, REAL weight, int spared) {
  EACH_LANE
  for (size_t j = 0; j < n; j++) {
    const REAL x = NAME(entry)(rows, i, c + j), clipped = spared ? x : NAME(larger)(NAME(smaller)(x, above[c + j]), below[c + j]);
    out[c + j] += weight * clipped;
    lanes[0][j] += NAME(size_of)(x), lanes[1][j] += NAME(size_of)(clipped);
    lanes[2][j] += x * x, lanes[3][j] += (x - clipped) * (x - clipped);
  }
}

static inline NAME(Clipping) NAME(begun)(NAME(Clipping) how) {
  how.keys += -(uintptr_t)how.keys % 64 / sizeof *how.keys; /* to a cache line */
  memset(how.lanes, 0, how.m * sizeof *how.lanes);
  return how;
}

static inline void NAME(add_lanes)(const NAME(Clipping) how) {
  for (size_t i = 0; i < how.m; i++)
    for (size_t j = 0; j < TILE; j++)
      for (size_t k = 0; k < 4; k++) how.sums[4 * i + k] += how.lanes[i][k][j];
}

static inline __attribute__((always_inline)) void NAME(clip)(REAL *out, const NAME(Rows) rows, const uint8_t *exempt, REAL *below,
                                                             REAL *above, size_t count, const NAME(Clipping) how) {
  const size_t whole = count - count % TILE;
  for (size_t j = 0; j < 2 * how.half * TILE; j++) how.keys[j] = LARGEST_KEY;
#define RANGES(c, n) NAME(ranges)(below + c, above + c, rows, exempt + c, c, n, how)
  for (size_t c = 0; c < whole; c += TILE) RANGES(c, TILE);
  if (whole < count) RANGES(whole, count - whole);
#undef RANGES
  memset(out, 0, count * sizeof *out);
  for (size_t i = 0; i < how.m; i++) {
    REAL lanes[4][TILE];
    memcpy(lanes, how.lanes[i], sizeof lanes);
#define ADD(c, n, spared) NAME(add_clipped)(out, lanes, rows, i, c, n, below, above, how.weights[i], spared)
    if (how.spared[i]) for (size_t c = 0; c < whole; c += TILE) ADD(c, TILE, 1);
    else for (size_t c = 0; c < whole; c += TILE) ADD(c, TILE, 0);
    ADD(whole, count - whole, how.spared[i]);
#undef ADD
    memcpy(how.lanes[i], lanes, sizeof lanes);
  }
}

/* Writes the clipped sum of values, shape (m, count), to out, and their ranges to bounds, shape (2, count). */
RC_EXPORT void RC(NAME(clipped_sum))(REAL *out, const uint8_t *exempt, REAL *bounds, double *sums, WORD *keys, void *lanes,
                                     const REAL *weights, const uint8_t *spared, const REAL *limits, size_t m, size_t half,
                                     size_t trim, const REAL *values, size_t count) {
  const NAME(Clipping) how = NAME(begun)((NAME(Clipping)){sums, keys, lanes, weights, limits, spared, m, half, trim});
  const NAME(Rows) rows = {.stride = count, .values = values};
  NAME(clip)(out, rows, exempt, bounds, bounds + count, count, how);
  NAME(add_lanes)(how);
}

/* A full block of m vectors: their planes from a byte on, a factor for each, and the signs that they share. */
typedef struct {
  const uint8_t *const *planes;
  size_t bits, from;
  const REAL *factors, *signs;
} NAME(Block);

/* Writes the integer sums of vector i; zeros if it has no planes or no factor. */
static inline void NAME(write_sums)(int16_t *sums, const NAME(Block) block, size_t i, size_t m) {
  const uint8_t *const *planes = block.planes + i * block.bits;
  if (i + 1 < m) prefetch_planes(planes + block.bits, block.from, block.bits);
  if (planes[0] && block.factors[i] != 0) transform(sums, planes, block.from, block.bits);
  else memset(sums, 0, MAX_BLOCK * sizeof *sums);
}

#if defined(__AVX2__) && REAL_BITS == 32
#include "wide_clipping.h"
#endif

/* As clipped_sum for full blocks of m vectors, given as to unpack_planes. A vector without planes is zero, and so is a coordinate that
 * is not touched. The rows stay integers, which halves what passes through the caches. room holds m PADDED of them, m factors
 * and a cache line. The statistics are those of one call for each `period` coordinates. */
RC_EXPORT void RC(NAME(clipped_planes))(REAL *out, const uint8_t *exempt, REAL *bounds, double *sums, WORD *keys, void *lanes,
                                        const REAL *weights, const uint8_t *spared, const REAL *limits, size_t m, size_t half,
                                        size_t trim, REAL *room, const uint8_t *const *planes, const REAL *scales,
                                        const uint8_t *touched, size_t bits, size_t blocks, size_t start, size_t count,
                                        size_t period, size_t first, uint64_t seed) {
  const NAME(Clipping) how = NAME(begun)((NAME(Clipping)){sums, keys, lanes, weights, limits, spared, m, half, trim});
  _Alignas(64) REAL signs[MAX_BLOCK];
  REAL *factors = room;
  int16_t *levels = (int16_t *)(room + m);
  levels += -(uintptr_t)levels % 64 / sizeof *levels; /* to a cache line */
  for (size_t c = 0; c < count; c += MAX_BLOCK) {
    if (c && c % period == 0) NAME(add_lanes)(how), memset(how.lanes, 0, m * sizeof *how.lanes);
    NAME(write_signs)(signs, first + start + c, seed);
    for (size_t j = 0; j < MAX_BLOCK; j++) signs[j] *= touched[c + j];
    for (size_t i = 0; i < m; i++) factors[i] = scales[i * blocks + (start + c) / MAX_BLOCK];
    const NAME(Block) block = {planes, bits, (start + c) / 8, factors, signs};
#if defined(__AVX2__) && REAL_BITS == 32
    if (fits_wide(factors, m)) {
      wide_clip(out + c, exempt + c, bounds + c, bounds + count + c, levels, block, how);
      continue;
    }
#endif
    for (size_t i = 0; i < m; i++) NAME(write_sums)(levels + i * PADDED, block, i, m);
    const NAME(Rows) rows = {.packed = 1, .stride = PADDED, .signs = signs, .factors = factors, .sums = levels};
    NAME(clip)(out + c, rows, exempt + c, bounds + c, bounds + count + c, MAX_BLOCK, how);
  }
  NAME(add_lanes)(how);
}
