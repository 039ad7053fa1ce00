/* The kernels of clipping.c for a type; a template, see each_real.h. */

void RC(NAME(unrotate))(REAL *x, const REAL *y, const REAL *factors, size_t count, size_t first, uint64_t seed);

/* Writes the levels of `count` coordinates from a byte on. */
static void NAME(write_levels)(REAL *restrict out, const uint8_t *const *planes, size_t from, size_t bits, size_t count) {
  for (size_t c = 0; c < count; c += 32) {
    for (size_t j = 0; j < 32; j++) out[c + j] = (REAL)(1 - (1 << bits));
    for (size_t k = 0; k < bits; k++) {
      uint32_t word;
      memcpy(&word, planes[k] + from + c / 8, sizeof word);
      for (uint32_t j = 0; j < 32; j++) out[c + j] += (REAL)(int32_t)((word >> j & 1) << (k + 1));
    }
  }
}

/* Decodes `count` coordinates from `start` on of m vectors into the rows of out, shape (m, count). Vector i has the planes
 * i bits to (i + 1) bits, or null pointers if its row is to stay, and a factor for each of its `blocks`. */
RC_EXPORT void RC(NAME(unpack_planes))(REAL *out, const uint8_t *const *planes, const REAL *factors, const eight_shorts *table,
                                       size_t m, size_t bits, size_t blocks, size_t start, size_t count, size_t first,
                                       uint64_t seed) {
  _Alignas(64) int16_t sums[MAX_BLOCK];
  _Alignas(64) REAL signs[MAX_BLOCK];
  size_t c = 0;
  for (; bits < 4 && c + MAX_BLOCK <= count; c += MAX_BLOCK) {
    memset(signs, 0, sizeof signs);
    signs[0] = 1; /* rotated back, it gives the block's signs over 64, which all vectors share */
    RC(NAME(unrotate))(signs, signs, NULL, MAX_BLOCK, first + start + c, seed);
    for (size_t i = 0; i < m; i++) {
      const uint8_t *const *own = planes + i * bits;
      if (!own[0]) continue;
      if (bits == 2) transform_planes(sums, own, (start + c) / 8, 2, table);
      else transform_planes(sums, own, (start + c) / 8, bits, table);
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
  return bits ^ (bits >> (8 * sizeof bits - 1) & (WORD)(sizeof bits == 4 ? INT32_MAX : INT64_MAX));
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

/* Puts two rows of a tile in order. The rows differ, which gcc forgets when it inlines. */
static inline void NAME(order)(WORD *restrict low, WORD *restrict high) {
#if !defined(__clang__)
#pragma GCC ivdep
#endif
  for (size_t j = 0; j < TILE; j++) {
    const WORD x = low[j], y = high[j];
    low[j] = x < y ? x : y, high[j] = x < y ? y : x;
  }
}

/* Writes the clipped sum of a tile, shape (m, TILE), and adds to sums, shape (m, 4, TILE), its magnitudes before and after,
 * its squares, and the squares of what is cut off. */
static inline void NAME(clip_tile)(REAL *restrict out, REAL *restrict sums, const REAL *restrict tile, WORD *restrict sorted,
                                   const REAL *weights, const uint8_t *spared, const uint8_t *exempt, const uint32_t *network,
                                   size_t comparators, size_t m, size_t trim, REAL widening, REAL floor) {
  WORD moved[TILE] = {0}, unclipped[TILE];
  REAL above[TILE], below[TILE], widened = floor + widening * floor;
  for (size_t j = 0; j < TILE; j++) unclipped[j] = exempt[j];
  for (size_t i = 0; i < m; i++)
    for (size_t j = 0; j < TILE; j++) {
      sorted[i * TILE + j] = NAME(key_of)(tile[i * TILE + j]);
      moved[j] += tile[i * TILE + j] != 0;
    }
  for (size_t k = 0; k < comparators; k++) NAME(order)(sorted + network[2 * k] * TILE, sorted + network[2 * k + 1] * TILE);
  for (size_t j = 0; j < TILE; j++) {
    const REAL high = NAME(real_of)(sorted[(m - 1 - trim) * TILE + j]), low = NAME(real_of)(sorted[trim * TILE + j]);
    const REAL size = NAME(larger)(high, -low), room = widening * size, quiet = size < floor ? widened : 0;
    const REAL least = (2 * moved[j] > (WORD)m) & !unclipped[j] ? quiet : (REAL)__builtin_inf();
    above[j] = NAME(larger)(high + room, least), below[j] = NAME(larger)(room - low, least), out[j] = 0;
  }
  for (size_t i = 0; i < m; i++, tile += TILE, sums += 4 * TILE) {
    const REAL least = spared[i] ? (REAL)__builtin_inf() : 0, weight = weights[i];
    for (size_t j = 0; j < TILE; j++) {
      const REAL clipped = NAME(larger)(NAME(smaller)(tile[j], NAME(larger)(above[j], least)), -NAME(larger)(below[j], least));
      out[j] += weight * clipped;
      sums[j] += NAME(size_of)(tile[j]), sums[TILE + j] += NAME(size_of)(clipped), sums[2 * TILE + j] += tile[j] * tile[j];
      sums[3 * TILE + j] += (tile[j] - clipped) * (tile[j] - clipped);
    }
  }
}

/* Writes the clipped sum of values, shape (m, count), to out. tile and sorted are room, shape (m, TILE).
 * The network lists pairs of rows which, put in order one after the other, bring the ranks trim and m - 1 - trim into place. */
RC_EXPORT void RC(NAME(clipped_sum))(REAL *out, const REAL *values, const uint8_t *exempt, size_t count, REAL *sums, REAL *tile,
                                     WORD *sorted, const REAL *weights, const uint8_t *spared, const REAL *limits,
                                     const uint32_t *network, size_t comparators, size_t m, size_t trim) {
  for (size_t c = 0; c < count; c += TILE) {
    const size_t n = count - c < TILE ? count - c : TILE;
    REAL total[TILE];
    uint8_t unclipped[TILE] = {0};
    if (n == TILE) { /* copies of a constant length are inlined */
      for (size_t i = 0; i < m; i++) memcpy(tile + i * TILE, values + i * count + c, sizeof total);
      NAME(clip_tile)(out + c, sums, tile, sorted, weights, spared, exempt + c, network, comparators, m, trim, limits[0], limits[1]);
      continue;
    }
    memset(tile, 0, m * sizeof total);
    for (size_t i = 0; i < m; i++) memcpy(tile + i * TILE, values + i * count + c, n * sizeof(REAL));
    memcpy(unclipped, exempt + c, n);
    NAME(clip_tile)(total, sums, tile, sorted, weights, spared, unclipped, network, comparators, m, trim, limits[0], limits[1]);
    memcpy(out + c, total, n * sizeof(REAL));
  }
}
