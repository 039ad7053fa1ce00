/* The folding of ops/folding.py, which defines the signs and the order of additions. A template, see each_real.h. */

/* to = s * from for up to 64 entries, added to what is there or else to zero. */
static inline __attribute__((always_inline)) void NAME(add_signed)(REAL *to, const REAL *from, size_t count, uint64_t signs, int adds) {
  const size_t vectors = count / NAME(LANES);
  const NAME(vector) zero = {0};
  for (size_t i = 0; i < vectors; i++)
    ((NAME(vector) *)to)[i] = (adds ? ((NAME(vector) *)to)[i] : zero) + NAME(with_signs)(((const NAME(vector) *)from)[i], signs, i);
  for (size_t j = vectors * NAME(LANES); j < count; j++) to[j] = (adds ? to[j] : 0) + from[j] * (REAL)(2 * (int)(signs >> j & 1) - 1);
}

/* Asks the caches for as many entries further on, so that the wait for memory overlaps with the arithmetic. */
static inline __attribute__((always_inline)) void NAME(prefetch)(const REAL *x, size_t count) {
  for (size_t at = 0; at < count * sizeof *x; at += 64) __builtin_prefetch((const void *)((uintptr_t)x + 2048 + at));
}

/* One row of add_folded. Its signs begin at a word, and its first run has a turn. The usual lengths of a run are unrolled. */
static inline __attribute__((always_inline)) void NAME(fold_row)(REAL *x, REAL *y, const uint64_t *draws, size_t lifetime, size_t width,
                                                                 size_t folded_width, size_t word, size_t turn, int way) {
  const size_t runs = (folded_width + 63) / 64;
  for (size_t strip = 0, number = 0; strip < width; strip += folded_width, word += runs, number++) {
    const size_t length = width - strip < folded_width ? width - strip : folded_width;
    for (size_t run = 0; 64 * run < length; run++) {
      const uint64_t *drawn = draws + 2 * ((turn + run) & (lifetime - 1));
      const uint64_t signs = signs_at(word + run, drawn[0]) ^ -(drawn[1] >> number & 1);
      REAL *entries = x + strip + 64 * run, *folded = y + 64 * run;
      const size_t left = length - 64 * run;
#define ADD(count) \
  NAME(prefetch)(entries, count), \
  NAME(add_signed)(way == FOLD ? folded : entries, way == FOLD ? entries : folded, count, signs, way != WRITE_UNFOLDED)
      if (left >= 64) ADD(64);
      else if (left == 32) ADD(32);
      else if (left == 16) ADD(16);
      else ADD(left);
#undef ADD
    }
  }
}

/* Add the signed strips of each row of x to its row of y, or else that row of y to each strip, or to zero in its place. A run of 64
 * columns of y takes its signs from one of the `lifetime` draws, each a seed and a Walsh function. */
RC_EXPORT void RC(NAME(add_folded))(REAL *x, REAL *y, const uint64_t *draws, size_t lifetime, size_t rows, size_t width,
                                    size_t folded_width, size_t way) {
  const size_t words = (folded_width + 63) / 64 * ((width + folded_width - 1) / folded_width);
#define ROW(way, known) NAME(fold_row)(x + row * width, y + row * known, draws, lifetime, width, known, row * words, row, way)
#define ROWS(way) /* short strips are mostly overhead, unless their width is a constant */ \
  for (size_t row = 0; row < rows; row++) \
    folded_width == 32 ? ROW(way, 32) : folded_width == 16 ? ROW(way, 16) : ROW(way, folded_width)
  if (way == FOLD) ROWS(FOLD);
  else if (way == ADD_UNFOLDED) ROWS(ADD_UNFOLDED);
  else ROWS(WRITE_UNFOLDED);
#undef ROWS
#undef ROW
}
