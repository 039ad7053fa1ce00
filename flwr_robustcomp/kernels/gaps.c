/* Positions from their gaps and back; the form is defined in compressors/coding/positions.py. */
#include "common.h"

/* What a byte stands for, see compressors/coding/positions.py. */
typedef struct {
  uint8_t ones[8], count, length;
} word_t;

/* Load up to 32 bits from a bit on; behind the end there are zeros, and no look is taken. */
static inline uint64_t load_bits(const uint8_t *data, size_t size, size_t bit, uint64_t mask) {
  const size_t byte = bit / 8;
  uint64_t word = 0;
  if (byte + 8 <= size)
    memcpy(&word, data + byte, 8); /* little-endian, as every target is */
  else
    for (size_t i = byte; i < size; i++) word |= (uint64_t)data[i] << 8 * (i - byte);
  return word >> bit % 8 & mask;
}

/* Write the gaps of k positions: their r lowest bits to low, the others in unary to string, which has a bit for each and zeros
 * in it, and the string in words to high. Return the bytes of high. */
RC_EXPORT int RC(write_gaps)(const int64_t *positions, size_t k, size_t r, uint8_t *string, size_t size, const uint16_t *codes,
                             size_t longest, uint8_t *high, uint8_t *low) {
  const uint64_t mask = ((uint64_t)1 << r) - 1;
  uint64_t pending = 0;
  size_t waiting = 0, end = 0, written = 0;
  int64_t before = -1;
  for (size_t i = 0; i < k; i++) {
    const uint64_t gap = (uint64_t)(positions[i] - before - 1);
    before = positions[i];
    end += gap >> r;
    string[end / 8] |= (uint8_t)(1 << end % 8);
    end++;
    pending |= (gap & mask) << waiting;
    waiting += r;
    if (waiting >= 32) {
      memcpy(low, &pending, 4);
      low += 4, waiting -= 32, pending >>= 32;
    }
  }
  for (; waiting; waiting -= waiting < 8 ? waiting : 8, pending >>= 8) *low++ = (uint8_t)pending;
  for (size_t bit = 0; bit < end; written++) {
    const uint16_t code = codes[load_bits(string, size, bit, ((uint64_t)1 << longest) - 1)];
    high[written] = (uint8_t)code;
    bit += code >> 8;
  }
  return (int)written;
}

/* Read k positions below d from `size` bytes of words and ceil(k r / 8) more. Return 1, or 0 where they are those of no positions. */
RC_EXPORT int RC(read_gaps)(const uint8_t *data, size_t size, size_t r, const word_t *words, size_t k, size_t d,
                            int64_t *positions) {
  size_t found = 0, before = 0;
  int64_t start = 0;
  for (size_t i = 0; i < size; i++) {
    const word_t *word = words + data[i];
    before = found, found += word->count;
    if (found > k) return 0;
    /* Eight at a time, which needs no branch: those that are not there are written over by the next word's. */
    if (before + 8 <= k)
      for (int j = 0; j < 8; j++) positions[before + j] = start + word->ones[j];
    else
      for (size_t j = before; j < found; j++) positions[j] = start + word->ones[j - before];
    start += word->length;
  }
  if (found != k || before == k) return 0; /* no word follows the last one */
  const uint8_t *low = data + size;
  const uint64_t mask = ((uint64_t)1 << r) - 1;
  const size_t bytes = (k * r + 7) / 8;
  const size_t whole = r && bytes >= 8 ? (bytes - 8) * 8 / r : 0; /* remainders with eight bytes from their first on */
  int64_t sum = 0;
  size_t i = 0;
  for (; i < whole; i++) {
    uint64_t word;
    memcpy(&word, low + i * r / 8, 8);
    sum += (int64_t)(word >> i * r % 8 & mask) + 1;
    positions[i] = ((positions[i] - (int64_t)i) << r) + sum - 1;
  }
  for (; r && i < k; i++) {
    sum += (int64_t)load_bits(low, bytes, i * r, mask) + 1;
    positions[i] = ((positions[i] - (int64_t)i) << r) + sum - 1;
  }
  return positions[k - 1] < (int64_t)d;
}
