/* The words of a model, and levels written with them. */
#include "words.h"

/* Make the tables of a model in which two levels or more, from `low` on, have a frequency: as `rans._grow` does.
 *
 * nodes[node + level - low] is WORDS + the number of a word, or 2^16 times the node from which longer ones go on; there is room
 * for WORDS * range. */
RC_EXPORT void RC(make_words)(Tables *tables, uint32_t *nodes, const uint16_t *frequencies, size_t range, const int16_t *low) {
  uint32_t weights[WORDS] = {WHOLE}, open[WORDS] = {1}; /* open: the weight, or 0 where a word cannot become longer */
  uint16_t places[WORDS];                                  /* in nodes */
  size_t present = 0, count = 1, node = 0;
  for (size_t s = 0; s < range; s++) present += frequencies[s] > 0;
  memset(tables, 0, sizeof *tables);
  for (; count + present - 1 <= WORDS; node += range) {
    uint32_t most = 0, weight;
    size_t longer = 0;
    for (size_t w = 0; w < WORDS; w++) most = open[w] > most ? open[w] : most;
    if (!most) break;
    while (open[longer] != most) longer++;
    int16_t levels[LONGEST];
    uint8_t length = tables->lengths[longer];
    memcpy(levels, tables->levels[longer], sizeof levels);
    weight = weights[longer];
    if (node) nodes[places[longer]] = (uint32_t)node << 16;
    for (size_t s = 0, w = longer; s < range; s++) {
      if (!frequencies[s]) continue;
      memcpy(tables->levels[w], levels, sizeof levels);
      tables->levels[w][length] = (int16_t)(*low + (int)s);
      tables->lengths[w] = length + 1;
      weights[w] = (uint32_t)((uint64_t)weight * frequencies[s] >> BITS);
      open[w] = length + 1 < LONGEST && weights[w] >= WHOLE / WORDS ? weights[w] : 0;
      places[w] = (uint16_t)(node + s);
      nodes[places[w]] = WORDS + (uint32_t)w;
      w = count++;
    }
    count--;
  }
  uint64_t total = 0;
  size_t heaviest = 0;
  for (size_t w = 0; w < count; w++) {
    total += weights[w];
    if (weights[w] > weights[heaviest]) heaviest = w;
  }
  uint32_t shares[WORDS], left = SLOTS;
  for (size_t w = 0; w < count; w++) left -= shares[w] = 1 + (uint32_t)(weights[w] * (uint64_t)(SLOTS - count) / total);
  shares[heaviest] += left;
  for (size_t w = 0, slot = 0; w < count; w++)
    for (uint32_t i = 0; i < shares[w]; i++, slot++) {
      tables->frequencies[slot] = (uint16_t)shares[w];
      tables->offsets[slot] = (uint16_t)i;
      tables->words[slot] = (uint8_t)w;
    }
}

/* Take the next level of a run: a word ends with it, or goes on. */
static inline void follow(uint8_t *words, size_t *count, uint32_t *at, uint32_t symbol, const uint32_t *nodes) {
  uint32_t found = nodes[*at + symbol];
  words[*count] = (uint8_t)found;
  *count += found / WORDS & 1;
  *at = found >> 16;
}

/* Cut k <= LANES runs of n levels, end to end, into words; the last word of a run is filled up with the smallest level. */
static inline void cut(uint8_t words[][SEGMENT + LONGEST], size_t *counts, const size_t k, const int16_t *levels, const size_t n,
                       int low, const uint32_t *nodes) {
  size_t count[LANES] = {0};
  uint32_t at[LANES] = {0};
  for (size_t j = 0; j < n; j++)
#pragma GCC unroll 4
    for (size_t i = 0; i < k; i++) /* their turns hide how long each look takes */
      follow(words[i], count + i, at + i, (uint32_t)(levels[i * n + j] - low), nodes);
  for (size_t i = 0; i < k; i++) {
    while (at[i]) follow(words[i], count + i, at + i, 0, nodes);
    counts[i] = count[i];
  }
}

typedef struct {
  uint64_t inverse; /* ceil(2^44 / frequency) */
  uint32_t limit, first, others;
} Share;

/* Put a word on a state, and its refill before those that are there. */
static inline uint32_t put(uint32_t state, const Share *share, uint16_t **refills) {
  uint32_t full = state >= share->limit;
  (*refills)[-1] = (uint16_t)state;
  *refills -= full;
  state >>= 16 * full;
  /* state < 2^20 frequency, and frequency <= 2^12: the quotient is exact, and the product has 64 bits. */
  return state + share->first + (uint32_t)(state * share->inverse >> 44) * share->others;
}

/* Write a segment of n levels in `count` words; return its end. */
static uint8_t *write_segment(uint8_t *out, const uint8_t *words, size_t count, size_t n, const Share *shares) {
  uint16_t room[SEGMENT + LONGEST], *end = room + SEGMENT + LONGEST, *refills = end; /* the last word is written first */
  size_t lanes = n < 2 * SHARE ? 1 : n / SHARE;
  uint32_t x[LANES] = {LOWEST, LOWEST, LOWEST, LOWEST};
  for (; count % lanes || (count && lanes != LANES); count--)
    x[(count - 1) % lanes] = put(x[(count - 1) % lanes], shares + words[count - 1], &refills);
  for (; count; count -= LANES)
#pragma GCC unroll 4
    for (size_t i = LANES; i > 0; i--) x[i - 1] = put(x[i - 1], shares + words[count - LANES + i - 1], &refills);
  memcpy(out, x, lanes * sizeof *x);
  out += lanes * sizeof *x;
  memcpy(out, refills, (size_t)(end - refills) * sizeof *refills);
  return out + (end - refills) * sizeof *refills;
}

/* Write d levels; sizes are the bytes of each segment. `out` has room for 16 bytes a segment and 2 for each level. */
RC_EXPORT void RC(write_words)(uint8_t *out, int64_t *sizes, const int16_t *levels, size_t d, const int16_t *low,
                               const Tables *tables, const uint32_t *nodes) {
  Share shares[WORDS];
  for (uint32_t slot = 0, frequency; slot < SLOTS; slot += frequency) {
    frequency = tables->frequencies[slot];
    shares[tables->words[slot]] = (Share){((1ull << 44) + frequency - 1) / frequency, frequency << 20, slot, SLOTS - frequency};
  }
  uint8_t words[LANES][SEGMENT + LONGEST];
  size_t counts[LANES];
  for (size_t start = 0, n, k; start < d; start += k * n) {
    k = d - start < LANES * SEGMENT ? 1 : LANES;
    n = d - start < SEGMENT ? d - start : SEGMENT;
    if (k == LANES)
      cut(words, counts, LANES, levels + start, SEGMENT, *low, nodes);
    else
      cut(words, counts, 1, levels + start, n, *low, nodes);
    for (size_t i = 0; i < k; i++) {
      uint8_t *end = write_segment(out, words[i], counts[i], n, shares);
      *sizes++ = end - out;
      out = end;
    }
  }
}
