/* The folding of compressors/arraywise/folding.py, which defines the signs and the order of additions. A template, see each_real.h. */

/* to += s * from, for up to 64 entries. */
static inline void NAME(add_signed)(REAL *to, const REAL *from, size_t count, uint64_t signs) {
  size_t vectors = count / NAME(LANES);
  for (size_t i = 0; i < vectors; i++)
    ((NAME(vector) *)to)[i] += NAME(with_signs)(((const NAME(vector) *)from)[i], signs, i);
  for (size_t j = vectors * NAME(LANES); j < count; j++) to[j] += from[j] * (REAL)(2 * (int)(signs >> j & 1) - 1);
}

/* Add the signed strips of each row of x to its row of y, or else that row of y to each strip. A run of 64 columns of y takes
 * its signs from one of the `lifetime` draws, each a seed and a Walsh function. The signs repeat after `patterns` rows. */
RC_EXPORT void RC(NAME(add_folded))(REAL *x, REAL *y, const uint64_t *draws, size_t lifetime, size_t rows, size_t width,
                                    size_t folded_width, size_t patterns, size_t unfolds) {
  size_t runs = (folded_width + 63) / 64, strips = (width + folded_width - 1) / folded_width;
  for (size_t row = 0; row < rows; row++, x += width, y += folded_width) {
    size_t pattern = row % patterns, word = pattern * strips * runs;
    for (size_t strip = 0, number = 0; strip < width; strip += folded_width, word += runs, number++) {
      size_t length = width - strip < folded_width ? width - strip : folded_width;
      for (size_t run = 0; 64 * run < length; run++) {
        size_t count = length - 64 * run < 64 ? length - 64 * run : 64;
        const uint64_t *turn = draws + 2 * ((pattern + run) & (lifetime - 1));
        uint64_t signs;
        draw(&signs, 64 * (word + run), 64, turn[0]);
        signs ^= -(turn[1] >> number & 1);
        if (unfolds)
          NAME(add_signed)(x + strip + 64 * run, y + 64 * run, count, signs);
        else
          NAME(add_signed)(y + 64 * run, x + strip + 64 * run, count, signs);
      }
    }
  }
}
