/* What a reader of coded levels looks up; the form is defined in compressors/coding/rans.py. */
#ifndef ROBUSTCOMP_WORDS_H
#define ROBUSTCOMP_WORDS_H

#include "common.h"

enum {
  BITS = 12,         /* of a word's frequency */
  SLOTS = 1 << BITS, /* what the frequencies of all words add up to */
  WORDS = 256,       /* at most */
  LONGEST = 8,       /* levels of a word */
  WHOLE = 1 << 30,   /* weight of all words together */
  LANES = 4,         /* states that take turns, at most */
  SHARE = 1 << 12,   /* levels for each of them */
  SEGMENT = LANES * SHARE,
  LOWEST = 1 << 16   /* state, with which each lane begins and ends */
};

typedef struct {
  uint16_t frequencies[SLOTS], offsets[SLOTS]; /* of a slot's word, and of the slot among those of the word */
  uint8_t words[SLOTS];
  int16_t levels[WORDS][LONGEST];
  uint8_t lengths[WORDS];
} Tables;

#endif
