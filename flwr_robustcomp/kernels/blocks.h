/* The blocks of compressors/ops/hadamard.py. */
#include "common.h"

enum { MAX_BLOCK = 4096 };

/* The size of the next block when `left` coordinates are left: as large as it can be. */
static inline size_t next_block(size_t left) {
  size_t size = MAX_BLOCK;
  while (size > left) size /= 2;
  return size;
}
