/* The kernels of eden.c for a type; a template, see each_real.h. */

/* Each rotated block y, rounded to the nearest levels in units of its root mean square: the codes, packed into bytes that are
 * zero at first, and the scale of least error. Step by step as Cells.nearest in compressors/eden.py, in loops without a
 * branch. */
RC_EXPORT void RC(NAME(pack_eden))(uint8_t *packed, double *scales, const REAL *y, size_t count, const uint8_t *by_place,
                                   size_t places, const double *levels, size_t bits) {
  double x[MAX_BLOCK], q[MAX_BLOCK], parts[MAX_BLOCK / SHORT + SHORT];
  int32_t place[MAX_BLOCK];
  uint8_t codes[MAX_BLOCK];
  for (size_t start = 0, size; start < count; start += size, y += size) {
    size = next_block(count - start);
    for (size_t j = 0; j < size; j++) x[j] = __builtin_fabs((double)y[j]);
    double peak = largest(x, size), unit = (peak > 1e-100 && peak < 1e100) || peak == 0 ? 1 : peak;
    if (unit != 1)
      for (size_t j = 0; j < size; j++) x[j] /= unit;
    double norm = __builtin_sqrt(sum_of_squares(parts, x, size)), last = (double)(places - 1);
    double factor = 2 * UNIT * __builtin_sqrt((double)size) / (norm > 0 ? norm : 1);
    for (size_t j = 0; j < size; j++) place[j] = (int32_t)(x[j] * factor < last ? x[j] * factor : last);
    for (size_t j = 0; j < size; j++) q[j] = levels[codes[j] = by_place[place[j]]];
    for (size_t j = 0; j < size; j++) x[j] *= q[j];
    *scales++ = unit * (sum_of_products(parts, x, size) / sum_of_squares(parts, q, size));
    for (size_t j = 0; j < size; j++) place[j] = -(y[j] < 0); /* all bits where the other sign's level is meant */
    for (size_t j = 0; j < size; j++) codes[j] ^= (uint8_t)(place[j] & ((1 << bits) - 1));
    pack(packed, start, codes, size, bits);
  }
}

/* y = the levels that packed codes stand for */
RC_EXPORT void RC(NAME(unpack_eden))(REAL *y, const uint8_t *packed, size_t count, const REAL *levels, size_t bits) {
  for (size_t j = 0; j < count; j += 8, packed += bits) {
    uint64_t word = next_codes(packed, count - j, bits);
    for (size_t i = 0; i < 8 && j + i < count; i++) y[j + i] = levels[word >> i * bits & (((size_t)1 << bits) - 1)];
  }
}
