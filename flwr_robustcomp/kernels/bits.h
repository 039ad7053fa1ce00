/* Packed bits as the kernels read them. Coordinate j of a bitmap is bit j % 8 of byte j / 8. */
#ifndef ROBUSTCOMP_BITS_H
#define ROBUSTCOMP_BITS_H

#include "common.h"

enum { GROUP = 8 }; /* vectors whose bits at a coordinate make one byte, by which their sum is looked up */
enum { BATCH = 256 }; /* vectors that are read to their end before the next ones, while their pages are at hand */

/* How many bits are set. */
static inline uint64_t count_ones(uint64_t x) {
#if defined(__x86_64__) && !defined(__POPCNT__)
  x -= x >> 1 & 0x5555555555555555u;
  x = (x & 0x3333333333333333u) + (x >> 2 & 0x3333333333333333u);
  return ((x + (x >> 4)) & 0x0F0F0F0F0F0F0F0Fu) * 0x0101010101010101u >> 56;
#else
  return (uint64_t)__builtin_popcountll(x);
#endif
}

/* Copy the bits start to stop - 1 to words that begin with them; the last word is filled with zeros. */
static inline void copy_bits(uint64_t *words, const uint8_t *bitmap, size_t start, size_t stop) {
  size_t count = stop - start, last = (count - 1) / 64;
  words[last] = 0;
  if (start % 8) { /* only in a block of fewer than eight coordinates, and in what follows it */
    memset(words, 0, 8 * last);
    for (size_t j = 0; j < count; j++) words[j / 64] |= (uint64_t)(bitmap[(start + j) / 8] >> (start + j) % 8 & 1) << j % 64;
    return;
  }
  memcpy(words, bitmap + start / 8, (count + 7) / 8);
  if (count % 64) words[last] &= ((uint64_t)1 << count % 64) - 1;
}

static inline void exchange(uint64_t *a, uint64_t *b, uint64_t mask, int shift) {
  uint64_t t = (*a >> shift ^ *b) & mask;
  *b ^= t;
  *a ^= t << shift;
}

/* Transpose 8 x 8 bytes: byte j of word i becomes byte i of word j. */
static inline void transpose_bytes(uint64_t r[8]) {
  for (int i = 0; i < 4; i++) exchange(r + i, r + i + 4, 0x00000000FFFFFFFFu, 32);
  for (int i = 0; i < 8; i += 4)
    for (int k = 0; k < 2; k++) exchange(r + i + k, r + i + k + 2, 0x0000FFFF0000FFFFu, 16);
  for (int i = 0; i < 8; i += 2) exchange(r + i, r + i + 1, 0x00FF00FF00FF00FFu, 8);
}

/* Transpose 8 x 8 bits: bit j of byte i becomes bit i of byte j. */
static inline uint64_t transpose_bits(uint64_t x) {
  uint64_t t = (x ^ x >> 7) & 0x00AA00AA00AA00AAu;
  x ^= t ^ t << 7;
  t = (x ^ x >> 14) & 0x0000CCCC0000CCCCu;
  x ^= t ^ t << 14;
  t = (x ^ x >> 28) & 0x00000000F0F0F0F0u;
  return x ^ t ^ t << 28;
}

/* For each of 8 * count coordinates write the byte whose bit i is that of vector i, for k <= 8 vectors. */
static inline void gather(uint8_t *codes, const uint8_t *const *bitmaps, size_t k, size_t from, size_t count) {
  size_t b = 0;
  for (; k == GROUP && b + 8 <= count; b += 8) {
    uint64_t rows[8];
    for (int i = 0; i < 8; i++) memcpy(rows + i, bitmaps[i] + from + b, 8);
    transpose_bytes(rows);
    memcpy(codes + 8 * b, rows, sizeof rows);
  }
  for (; b < count; b++)
    for (size_t i = 0; i < GROUP; i++) codes[8 * b + i] = i < k ? bitmaps[i][from + b] : 0;
  for (b = 0; b < count; b++) {
    uint64_t x;
    memcpy(&x, codes + 8 * b, 8);
    x = transpose_bits(x);
    memcpy(codes + 8 * b, &x, 8);
  }
}

#endif
