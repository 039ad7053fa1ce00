/* Many vectors at a few coordinates: decoding them, and their clipped sum. compressors/arraywise/windows.py and
 * compressors/ops/clipping.py define both, and the order of all additions. */
#include "blocks.h"

enum { TILE = 128 /* coordinates whose extreme values stay in the first-level cache */ };

#define TEMPLATE "clipping.h"
#include "each_real.h"
