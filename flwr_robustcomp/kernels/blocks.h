/* The blocks of ops/hadamard.py. */
#include "common.h"

enum { MAX_BLOCK = 4096 };

/* Rows of a table. */
#define FOUR(of, p) of(p), of(p + 1), of(p + 2), of(p + 3)
#define SIXTEEN(of, p) FOUR(of, p), FOUR(of, p + 4), FOUR(of, p + 8), FOUR(of, p + 12)
#define SIXTY_FOUR(of, p) SIXTEEN(of, p), SIXTEEN(of, p + 16), SIXTEEN(of, p + 32), SIXTEEN(of, p + 48)
#define EACH_BYTE(of) SIXTY_FOUR(of, 0u), SIXTY_FOUR(of, 64u), SIXTY_FOUR(of, 128u), SIXTY_FOUR(of, 192u)

/* The size of the next block when `left` coordinates are left: as large as it can be. */
static inline size_t next_block(size_t left) {
  size_t size = MAX_BLOCK;
  while (size > left) size /= 2;
  return size;
}

/* A word of the signs of a round, see randomness.random_signs. */
static inline uint64_t signs_at(size_t word, uint64_t seed) {
  uint64_t z = seed + (word + 1) * 0x9E3779B97F4A7C15u;
  z = (z ^ z >> 30) * 0xBF58476D1CE4E5B9u;
  z = (z ^ z >> 27) * 0x94D049BB133111EBu;
  return z ^ z >> 31;
}

/* The signs from a coordinate on. */
static inline void draw(uint64_t *signs, size_t from, size_t size, uint64_t seed) {
  for (size_t i = 0; 64 * i < size; i++) signs[i] = signs_at(from / 64 + i, seed) >> from % 64;
}
