/* The kernels of clipping.c for a type; a template, see each_real.h. */

void RC(NAME(unrotate))(REAL *x, const REAL *y, const REAL *factors, size_t count, size_t first, uint64_t seed);

/* Adds `step` to 64 levels where a word has a bit set. Its halves fit the lanes of either type. */
static inline void NAME(add_plane)(REAL *restrict levels, uint64_t word, REAL step) {
  for (size_t half = 0; half < 2; half++) {
    const uint32_t bits = (uint32_t)(word >> 32 * half);
    for (uint32_t j = 0; j < 32; j++) levels[32 * half + j] += (REAL)(int32_t)(bits >> j & 1) * step;
  }
}

/* Decodes `count` coordinates from `start` on of m vectors into the rows of out, shape (m, count). Vector i has the planes
 * i bits to (i + 1) bits, or null pointers if its row is to stay, and a factor for each of its `blocks`. */
RC_EXPORT void RC(NAME(unpack_planes))(REAL *out, const uint8_t *const *planes, const REAL *factors, size_t m, size_t bits,
                                       size_t blocks, size_t start, size_t count, size_t first, uint64_t seed) {
  for (size_t i = 0; i < m; i++, out += count, planes += bits) {
    if (!planes[0]) continue;
    for (size_t c = 0; c < count; c += 64) {
      REAL levels[64];
      for (size_t j = 0; j < 64; j++) levels[j] = (REAL)(1 - (1 << bits));
      for (size_t k = 0; k < bits; k++) {
        uint64_t word;
        memcpy(&word, planes[k] + (start + c) / 8, sizeof word);
        NAME(add_plane)(levels, word, (REAL)(2 << k));
      }
      memcpy(out + c, levels, sizeof levels);
    }
    RC(NAME(unrotate))(out, out, factors + i * blocks + start / MAX_BLOCK, count, first + start, seed);
  }
}

static inline REAL NAME(size_of)(REAL x) { return sizeof x == 4 ? (REAL)__builtin_fabsf((float)x) : (REAL)__builtin_fabs(x); }

/* Writes the (trim + 1)-th largest of sign * values at n <= TILE coordinates. `largest`, shape (trim + 1, TILE), stays sorted. */
static inline __attribute__((always_inline)) void NAME(ranked)(REAL *restrict out, REAL *restrict largest,
                                                               const REAL *restrict values, REAL sign, size_t m, size_t count,
                                                               size_t n, size_t trim) {
  for (size_t i = 0; i < m; i++) {
    REAL passed[TILE];
    for (size_t j = 0; j < n; j++) passed[j] = sign * values[i * count + j];
    for (size_t rank = 0; rank <= trim && rank < i; rank++)
      for (size_t j = 0; j < n; j++) {
        const REAL held = largest[rank * TILE + j], new = passed[j];
        largest[rank * TILE + j] = held > new ? held : new;
        passed[j] = held < new ? held : new;
      }
    if (i <= trim) memcpy(largest + i * TILE, passed, n * sizeof(REAL));
  }
  memcpy(out, largest + trim * TILE, n * sizeof(REAL));
}

/* Writes how far values may lie above and below zero at n <= TILE coordinates. */
static inline __attribute__((always_inline)) void NAME(limits)(REAL *restrict above, REAL *restrict below, REAL *restrict scratch,
                                                               const REAL *restrict values, const uint8_t *restrict exempt,
                                                               size_t m, size_t count, size_t n, size_t trim, REAL widening) {
  WORD moved[TILE] = {0};
  for (size_t i = 0; i < m; i++)
    for (size_t j = 0; j < n; j++) moved[j] += values[i * count + j] != 0;
  NAME(ranked)(above, scratch, values, 1, m, count, n, trim);
  NAME(ranked)(below, scratch, values, -1, m, count, n, trim);
  for (size_t j = 0; j < n; j++) {
    const REAL room = widening * (above[j] > below[j] ? above[j] : below[j]);
    above[j] += room, below[j] += room;
  }
  for (size_t j = 0; j < n; j++) {
    const REAL least = (2 * moved[j] > (WORD)m) & !exempt[j] ? 0 : (REAL)__builtin_inf();
    above[j] = above[j] > least ? above[j] : least, below[j] = below[j] > least ? below[j] : least;
  }
}

/* Adds n <= TILE values, clipped unless they are `spared`, and their magnitudes before and after to sums of shape (2, TILE). */
static inline __attribute__((always_inline)) void NAME(add_clipped)(REAL *restrict out, REAL *restrict sums,
                                                                    const REAL *restrict values, const REAL *restrict above,
                                                                    const REAL *restrict below, size_t n, REAL weight, int spared) {
  const REAL least = spared ? (REAL)__builtin_inf() : 0;
  for (size_t j = 0; j < n; j++) {
    const REAL high = above[j] > least ? above[j] : least, low = -(below[j] > least ? below[j] : least);
    const REAL capped = values[j] < high ? values[j] : high, clipped = capped > low ? capped : low;
    out[j] += weight * clipped;
    sums[j] += NAME(size_of)(values[j]), sums[TILE + j] += NAME(size_of)(clipped);
  }
}

/* Adds the clipped sum of values, shape (m, count), to out. sums has shape (m, 2, TILE), and scratch (trim + 1, TILE). */
RC_EXPORT void RC(NAME(add_clipped_sum))(REAL *out, REAL *sums, REAL *scratch, const REAL *values, const REAL *weights,
                                         const uint8_t *spared, const uint8_t *exempt, const REAL *widening, size_t m, size_t count,
                                         size_t trim) {
  REAL above[TILE], below[TILE];
  size_t c = 0;
#define ADD_TILE(n)                                                                           \
  NAME(limits)(above, below, scratch, values + c, exempt + c, m, count, n, trim, *widening); \
  for (size_t i = 0; i < m; i++)                                                              \
  NAME(add_clipped)(out + c, sums + 2 * i * TILE, values + i * count + c, above, below, n, weights[i], spared[i])
  for (; c + TILE <= count; c += TILE) { /* with a constant length, the loops stay in registers */
    ADD_TILE(TILE);
  }
  ADD_TILE(count - c);
#undef ADD_TILE
}
