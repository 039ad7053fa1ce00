/* Counts of set bits for processors that have wide registers, but count the bits of single words only.
 *
 * A full adder at each place makes two numbers of three: their sum, and what is carried, which is worth twice as much. So five
 * registers of bits say how many are set in sixteen, and only these are counted (Harley and Seal; Mula, Kurz and Lemire 2018). */
#ifndef ROBUSTCOMP_WIDE_COUNTS_H
#define ROBUSTCOMP_WIDE_COUNTS_H

#include <immintrin.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

enum { WIDE = 64 }; /* words that are counted at a time */

/* Makes four words of two vectors, whose words are there and `behind` words further on. */
typedef __m256i four_words(const uint64_t *x, const uint64_t *y, size_t behind);

#define ALWAYS_INLINE static inline __attribute__((always_inline))

/* Return the sum of three numbers of one bit, and carry what is worth two. */
ALWAYS_INLINE __m256i add_bits(__m256i *carry, __m256i a, __m256i b, __m256i c) {
  __m256i one = _mm256_xor_si256(a, b);
  *carry = _mm256_or_si256(_mm256_and_si256(a, b), _mm256_and_si256(one, c));
  return _mm256_xor_si256(one, c);
}

/* Return how many bits of each byte are set, times 2^power. */
ALWAYS_INLINE __m256i count_in_bytes(__m256i bits, int power) {
  const __m256i low = _mm256_set1_epi8(15);
  const __m128i plain = _mm_setr_epi8(0, 1, 1, 2, 1, 2, 2, 3, 1, 2, 2, 3, 2, 3, 3, 4);
  const __m256i counts = _mm256_broadcastsi128_si256(_mm_slli_epi16(plain, power));
  return _mm256_add_epi8(_mm256_shuffle_epi8(counts, _mm256_and_si256(bits, low)),
                         _mm256_shuffle_epi8(counts, _mm256_and_si256(_mm256_srli_epi16(bits, 4), low)));
}

/* Return what the bits of two registers that are worth one and of seven that are worth two add up to, as four numbers. */
ALWAYS_INLINE __m256i count_weighted(__m256i one, __m256i other, const __m256i twos[7]) {
  __m256i a, b, two, four, eight, fours[3];
  a = add_bits(fours, twos[0], twos[1], twos[2]);
  b = add_bits(fours + 1, twos[3], twos[4], twos[5]);
  two = add_bits(fours + 2, a, b, twos[6]);
  four = add_bits(&eight, fours[0], fours[1], fours[2]);
  a = _mm256_add_epi8(count_in_bytes(one, 0), count_in_bytes(other, 0));
  b = _mm256_add_epi8(count_in_bytes(four, 2), count_in_bytes(eight, 3));
  a = _mm256_add_epi8(_mm256_add_epi8(a, count_in_bytes(two, 1)), b);
  return _mm256_sad_epu8(a, _mm256_setzero_si256()); /* a byte holds 128 at most */
}

#define AT(i) words(x + 4 * (i), y + 4 * (i), behind)

/* Return the number of bits that are set in 16 times four words, as the sum of four numbers. */
ALWAYS_INLINE __m256i count_sixteen(four_words *words, const uint64_t *x, const uint64_t *y, size_t behind) {
  __m256i a, b, c, one, twos[7];
  a = add_bits(twos, AT(0), AT(1), AT(2));
  b = add_bits(twos + 1, AT(3), AT(4), AT(5));
  c = add_bits(twos + 2, AT(6), AT(7), AT(8));
  one = add_bits(twos + 3, a, b, c);
  a = add_bits(twos + 4, AT(9), AT(10), AT(11));
  b = add_bits(twos + 5, AT(12), AT(13), AT(14));
  return count_weighted(one, add_bits(twos + 6, a, b, AT(15)), twos);
}

/* Replaces the first 15 of 16 times four words by their running parity. That of x ^ y is then one exclusive or away, so this
 * part of the adders is done once for each vector, and not for each pair. */
static inline void to_parities(uint64_t *x) {
  for (int w = 4; w < WIDE - 4; w++) x[w] ^= x[w - 4];
}

/* As count_sixteen, given running parities. A two is carried where a parity falls, which it cannot do twice in a row. */
ALWAYS_INLINE __m256i count_from_parities(four_words *words, const uint64_t *x, const uint64_t *y, size_t behind) {
  __m256i twos[7];
  for (int i = 0; i < 7; i++)
    twos[i] = _mm256_or_si256(_mm256_andnot_si256(AT(2 * i + 1), AT(2 * i)), _mm256_andnot_si256(AT(2 * i + 2), AT(2 * i + 1)));
  return count_weighted(AT(14), AT(15), twos);
}

#undef AT

/* Return the number of bits that are set in n words, a multiple of WIDE. */
ALWAYS_INLINE uint64_t count_wide(four_words *words, const uint64_t *x, const uint64_t *y, size_t n, size_t behind) {
  __m256i sum = _mm256_setzero_si256();
  uint64_t sums[4];
  for (size_t w = 0; w < n; w += WIDE) sum = _mm256_add_epi64(sum, count_sixteen(words, x + w, y + w, behind));
  memcpy(sums, &sum, sizeof sums);
  return sums[0] + sums[1] + sums[2] + sums[3];
}

#endif
