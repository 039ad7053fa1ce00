/* What one core does at most: sums and counts over numbers that lie in its first-level cache. */
#include <stddef.h>
#include <stdint.h>

enum { LANES = 64 }; /* sums that do not wait for each other */

#define AGAIN __asm__ volatile("" ::: "memory") /* the compiler may not assume that the numbers are still the same */

/* Add n floats, a multiple of LANES, so many times. */
float add_floats(const float *x, size_t n, size_t times) {
  float sums[LANES] = {0}, sum = 0;
  for (size_t t = 0; t < times; t++) {
    AGAIN;
    for (size_t j = 0; j < n; j += LANES)
      for (size_t i = 0; i < LANES; i++) sums[i] += x[j + i];
  }
  for (size_t i = 0; i < LANES; i++) sum += sums[i];
  return sum;
}

/* Count the bits in which n words, a multiple of 8, differ from n others, so many times. */
uint64_t count_bits(const uint64_t *a, const uint64_t *b, size_t n, size_t times) {
  uint64_t counts[8] = {0}, count = 0;
  for (size_t t = 0; t < times; t++) {
    AGAIN;
    for (size_t j = 0; j < n; j += 8)
      for (size_t i = 0; i < 8; i++) counts[i] += (uint64_t)__builtin_popcountll(a[j + i] ^ b[j + i]);
  }
  for (size_t i = 0; i < 8; i++) count += counts[i];
  return count;
}
