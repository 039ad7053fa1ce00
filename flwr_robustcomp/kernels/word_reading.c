/* Coded levels read a segment at a time. */
#include "words.h"

/* Take a word from a state, without the refill. */
static inline uint32_t take(const Tables *tables, uint32_t *x) {
  uint32_t slot = *x & (SLOTS - 1);
  *x = tables->frequencies[slot] * (*x >> BITS) + tables->offsets[slot];
  return tables->words[slot];
}

/* Read the n <= SEGMENT levels of a segment into room for n + LONGEST.
 *
 * Return whether the bytes are what a writer makes of some levels. Whatever they are, nothing is read or written out of bounds:
 * the first loop goes on only while the bytes suffice for the refills of a turn, and the second looks before each. */
static inline int read_segment(int16_t *out, size_t n, const Tables *tables, const uint8_t *from, const uint8_t *end) {
  size_t lanes = n < 2 * SHARE ? 1 : n / SHARE, done = 0;
  uint32_t x[LANES] = {LOWEST, LOWEST, LOWEST, LOWEST};
  if (end - from < (ptrdiff_t)(lanes * sizeof *x)) return 0;
  memcpy(x, from, lanes * sizeof *x);
  from += lanes * sizeof *x;
  for (size_t i = 0; i < lanes; i++)
    if (x[i] < LOWEST) return 0;
  while (lanes == LANES && done + LANES * LONGEST <= n && end - from >= 2 * LANES)
    for (int i = 0; i < LANES; i++) {
      uint32_t word = take(tables, x + i), low = x[i] < LOWEST;
      uint16_t refill;
      memcpy(&refill, from, sizeof refill);
      from += 2 * low;
      x[i] = x[i] << 16 * low | (refill & -low);
      memcpy(out + done, tables->levels[word], sizeof tables->levels[word]);
      done += tables->lengths[word];
    }
  for (size_t i = 0; done < n; i = i + 1 < lanes ? i + 1 : 0) {
    uint32_t word = take(tables, x + i);
    if (x[i] < LOWEST) {
      uint16_t refill;
      if (end - from < 2) return 0;
      memcpy(&refill, from, sizeof refill);
      from += 2;
      x[i] = x[i] << 16 | refill;
    }
    memcpy(out + done, tables->levels[word], sizeof tables->levels[word]);
    done += tables->lengths[word];
  }
  int good = from == end;
  for (size_t i = 0; i < lanes; i++) good &= x[i] == LOWEST;
  for (; done > n; done--) good &= out[done - 1] == tables->levels[0][0]; /* filled up with the smallest level */
  return good;
}

static inline size_t segment_end(size_t start, size_t stop) { return stop - start < SEGMENT ? stop : start + SEGMENT; }

/* Read levels from `start` on, where a segment begins, up to `stop`, where one ends. ends[s] is where the bytes of segment s end. */
RC_EXPORT int RC(read_words)(int16_t *out, size_t start, size_t stop, const Tables *tables, const uint8_t *data,
                             const int64_t *ends) {
  int good = 1;
  for (size_t next; good && start < stop; start = next) {
    int16_t levels[SEGMENT + LONGEST];
    size_t s = start / SEGMENT;
    next = segment_end(start, stop);
    good = read_segment(levels, next - start, tables, data + (s ? ends[s - 1] : 0), data + ends[s]);
    if (good) memcpy(out + start, levels, (next - start) * sizeof *levels);
  }
  return good;
}
