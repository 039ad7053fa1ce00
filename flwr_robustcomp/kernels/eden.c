/* Levels of a few bits for rotated vectors; compressors/eden.py defines the arithmetic. */
#include "blocks.h"
#include "sums.h"

enum { UNIT = 512 /* of the levels, see compressors/eden.py */ };

SUM_OF(sum_of_squares, double, double, SQUARE_f64)
SUM_OF(sum_of_products, double, double, ABS_f64)

/* Of magnitudes, which are ordered as their bits are. */
static double largest(const double *x, size_t size) {
  int64_t most = 0;
  for (size_t j = 0; j < size; j++) {
    int64_t bits;
    memcpy(&bits, x + j, sizeof bits);
    most = bits > most ? bits : most;
  }
  double found;
  memcpy(&found, &most, sizeof found);
  return found;
}

/* Codes of a block that begins at a coordinate; blocks of eight and more begin with a byte. */
static void pack(uint8_t *packed, size_t from, const uint8_t *codes, size_t size, size_t bits) {
  if (size < 8) {
    for (size_t j = 0; j < size; j++)
      for (size_t bit = 0, at = (from + j) * bits; bit < bits; bit++, at++)
        packed[at / 8] |= (uint8_t)((codes[j] >> bit & 1) << at % 8);
    return;
  }
  packed += from / 8 * bits;
  for (size_t j = 0; j < size; j += 8, packed += bits) {
    uint64_t word = 0;
    for (size_t i = 0; i < 8; i++) word |= (uint64_t)codes[j + i] << i * bits;
    for (size_t i = 0; i < bits; i++) packed[i] = (uint8_t)(word >> 8 * i);
  }
}

/* The next eight codes, or as many as are left, as the lowest bits of a word. */
static inline uint64_t next_codes(const uint8_t *packed, size_t left, size_t bits) {
  uint64_t word = 0;
  for (size_t i = 0; 8 * i < (left < 8 ? left : 8) * bits; i++) word |= (uint64_t)packed[i] << 8 * i;
  return word;
}

/* How often each block has each code: counts has 2^bits numbers for each block. */
RC_EXPORT void RC(count_codes)(int64_t *counts, const uint8_t *packed, size_t count, size_t bits) {
  const size_t width = (size_t)1 << bits;
  for (size_t start = 0, size; start < count; start += size, counts += width) {
    uint32_t found[8][256] = {{0}}; /* by the place in a group of eight, so that neighbours do not wait for each other */
    size = next_block(count - start);
    for (size_t j = start - start % 8; j < start + size; j += 8) {
      uint64_t word = next_codes(packed + j / 8 * bits, count - j, bits);
      for (size_t i = j < start ? start - j : 0; i < 8 && j + i < start + size; i++) found[i][word >> i * bits & (width - 1)]++;
    }
    for (size_t code = 0; code < width; code++) {
      counts[code] = 0;
      for (size_t i = 0; i < 8; i++) counts[code] += found[i][code];
    }
  }
}

#define TEMPLATE "eden.h"
#include "each_real.h"
