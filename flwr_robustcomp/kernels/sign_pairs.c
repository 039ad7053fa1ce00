/* Inner products of all pairs of packed vectors; the order of the additions is defined in ops/signs.py. */
#include "bits.h"

enum { TILE = 3 }; /* vectors that are compared with as many others at a time: their nine counts fill a core's registers */

typedef uint64_t counts[TILE][TILE];

#if defined(__AVX2__) && !defined(__AVX512VPOPCNTDQ__)
#include "wide_counts.h"

#define FOUR(words) _mm256_loadu_si256((const __m256i *)(words))

ALWAYS_INLINE __m256i differing(const uint64_t *x, const uint64_t *y, size_t behind) {
  (void)behind;
  return _mm256_xor_si256(FOUR(x), FOUR(y));
}

ALWAYS_INLINE __m256i in_both(const uint64_t *x, const uint64_t *y, size_t behind) {
  (void)behind;
  return _mm256_and_si256(FOUR(x), FOUR(y));
}

ALWAYS_INLINE __m256i differing_in_both(const uint64_t *x, const uint64_t *y, size_t behind) {
  return _mm256_and_si256(in_both(x, y, 0), differing(x + behind, y + behind, 0));
}

/* As compare_signs, for WIDE words after to_parities. The three counts of a row share their sum across the lanes. */
static inline void compare_wide(counts differ, const uint64_t *x, const uint64_t *y, size_t stride) {
  for (int a = 0; a < TILE; a++) {
    __m256i row = _mm256_setzero_si256();
    for (int b = TILE; b-- > 0;) {
      const uint64_t *left = x + a * stride, *right = y + b * stride;
      __asm__ volatile("" : "+r"(left), "+r"(right)); /* or the compiler copies their words to the stack, to save loads */
      row = _mm256_add_epi64(_mm256_slli_epi64(row, 16), count_from_parities(differing, left, right, 0));
    }
    uint64_t sum = (uint64_t)(row[0] + row[1] + row[2] + row[3]);
    for (int b = 0; b < TILE; b++) differ[a][b] = sum >> 16 * b & 0xFFFF;
  }
}
#else /* the compiler counts as many at a time as the processor can */
enum { WIDE = 1 << 30 };
#define count_wide(words, x, y, n, behind) 0
#define compare_wide(differ, x, y, stride) compare_signs(differ, x, y, stride, WIDE)
#define to_parities(x) (void)0
#endif

/* In how many bits any of three vectors differs from any of three others; n words each, side by side. */
static inline void compare_signs(counts differ, const uint64_t *x, const uint64_t *y, size_t stride, size_t n) {
  counts found = {{0}};
  for (size_t w = 0; w < n; w++)
    for (int a = 0; a < TILE; a++)
      for (int b = 0; b < TILE; b++) found[a][b] += count_ones(x[a * stride + w] ^ y[b * stride + w]);
  memcpy(differ, found, sizeof found);
}

/* The same of ternary vectors, given where they are not zero and then where they are negative: agreements and disagreements. */
static inline void compare_ternary(counts both, counts differ, const uint64_t *x, const uint64_t *y, size_t stride, size_t n) {
  const uint64_t *minus_x = x + n, *minus_y = y + n;
  size_t wide = n / WIDE * WIDE;
  for (int a = 0; a < TILE; a++) {
    uint64_t found[2][TILE] = {{0}};
    for (int b = 0; wide && b < TILE; b++) {
      found[0][b] = count_wide(in_both, x + a * stride, y + b * stride, wide, n);
      found[1][b] = count_wide(differing_in_both, x + a * stride, y + b * stride, wide, n);
    }
    for (size_t w = wide; w < n; w++)
      for (int b = 0; b < TILE; b++) {
        uint64_t some = x[a * stride + w] & y[b * stride + w];
        found[0][b] += count_ones(some);
        found[1][b] += count_ones(some & (minus_x[a * stride + w] ^ minus_y[b * stride + w]));
      }
    memcpy(both[a], found[0], sizeof found[0]);
    memcpy(differ[a], found[1], sizeof found[1]);
  }
}

/* Adds the products over a piece to tile (i, j), as far as it has rows and columns. Without `both` no entry is zero. */
static inline __attribute__((always_inline)) void add_tile(double *restrict out, size_t m, const double *restrict scales, size_t i,
                                                           size_t j, size_t rows, size_t columns, size_t size,
                                                           uint64_t (*both)[TILE], counts differ) {
  for (size_t a = 0; a < TILE && a < rows; a++)
    for (size_t b = 0; b < TILE && b < columns; b++) {
      int64_t product = (int64_t)(both ? both[a][b] : size) - 2 * (int64_t)differ[a][b];
      out[(i * TILE + a) * m + j * TILE + b] += (double)product * scales[i * TILE + a] * scales[j * TILE + b];
    }
}

/* out[i][j] += sum over pieces of <x_i, x_j> scale_i scale_j, for the tiles from to to - 1 of those on the diagonal and above.
 *
 * Piece p has the coordinates starts[p] to starts[p + 1] - 1 and the scales of block blocks[p]. minus may be NULL: then a bit
 * that is not set is -1. room has words words for each of m vectors, and two vectors more; every piece fits in. */
RC_EXPORT void RC(multiply_signs)(double *out, size_t from, size_t to, const uint8_t *const *plus, const uint8_t *const *minus,
                                  size_t m, const double *scales, const int64_t *starts, const int64_t *blocks, size_t pieces,
                                  uint64_t *room, size_t words) {
  size_t tiles = (m + TILE - 1) / TILE, planes = minus ? 2 : 1;
  for (size_t first = 0, last; first < pieces; first = last) {
    size_t used = 0;
    for (last = first; last < pieces; last++) {
      size_t start = (size_t)starts[last], stop = (size_t)starts[last + 1], n = (stop - start + 63) / 64;
      if (used + planes * n > words) break;
      for (size_t i = 0; i < m; i++) {
        uint64_t *own = room + i * words + used;
        copy_bits(own, plus[i], start, stop);
        if (!minus && n == WIDE) to_parities(own);
        if (!minus) continue;
        copy_bits(own + n, minus[i], start, stop);
        for (size_t w = 0; w < n; w++) own[w] |= own[n + w];
      }
      used += planes * n;
    }
    size_t tile = 0;
    for (size_t i = 0; i < tiles; i++)
      for (size_t j = i; j < tiles; j++, tile++) {
        if (tile < from || tile >= to) continue;
        const uint64_t *x = room + i * TILE * words, *y = room + j * TILE * words;
        for (size_t p = first; p < last; p++) {
          size_t size = (size_t)(starts[p + 1] - starts[p]), n = (size + 63) / 64;
          const double *own = scales + (size_t)blocks[p] * m;
          counts both, differ;
          if (minus) compare_ternary(both, differ, x, y, words, n);
          else if (n == WIDE) compare_wide(differ, x, y, words);
          else compare_signs(differ, x, y, words, n);
          if (!minus && (j + 1) * TILE <= m) add_tile(out, m, own, i, j, TILE, TILE, size, NULL, differ);
          else add_tile(out, m, own, i, j, m - i * TILE, m - j * TILE, size, minus ? both : NULL, differ);
          x += planes * n, y += planes * n;
        }
      }
  }
}

/* out[b] = the sum of the squared levels of block b, for n blocks of one vector whose `bits` planes have `words` words each. */
RC_EXPORT void RC(level_squares)(double *out, const uint8_t *planes, size_t bits, size_t words, const int64_t *sizes, size_t n) {
  const int64_t top = ((int64_t)1 << bits) - 1;
  for (size_t b = 0, start = 0; b < n; start += (size_t)sizes[b++] / 64) {
    int64_t sum = sizes[b] * top * top;
    for (size_t j = 0; j < bits; j++)
      for (size_t k = j + 1; k < bits; k++) {
        uint64_t differ = 0;
        _Pragma("GCC unroll 4") for (size_t w = start; w < start + (size_t)sizes[b] / 64; w++) {
          uint64_t x, y;
          memcpy(&x, planes + 8 * (j * words + w), 8), memcpy(&y, planes + 8 * (k * words + w), 8);
          differ += count_ones(x ^ y);
        }
        sum -= (int64_t)(differ << (j + k + 2));
      }
    out[b] = (double)sum;
  }
}
