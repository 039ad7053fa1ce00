"""An ANS coder in plain Python, for platforms without a wheel of ``constriction``, such as ARM Linux.

Both coders write the same bytes. ANS is needed only for QSGD with more than 127 levels.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right

import numpy as np
import numpy.typing as npt

__all__ = ["AnsCoder", "cumulative_frequencies"]

_PRECISION = 24
_WORD = 32


def cumulative_frequencies(counts: npt.NDArray[np.int64]) -> list[int]:
    """Turn k positive symbol counts c_i that sum to n into the k + 1 cumulative frequencies of an ANS model, 0 to 2^24.

    Entry i is i + floor(q sum_{j<i} c_j), where q = (2^24 - k) / n. Both q and the product are rounded to float64.
    """
    scale = ((1 << _PRECISION) - counts.size) / int(counts.sum())
    starts = np.arange(counts.size) + ((np.cumsum(counts) - counts) * scale).astype(np.int64)
    return [*starts.tolist(), 1 << _PRECISION]


class AnsCoder:
    """An ANS coder with 32-bit words and a 64-bit state; a drop-in for ``constriction.stream.stack.AnsCoder``."""

    def __init__(self, words: npt.NDArray[np.uint32] | None = None) -> None:
        self._stack = array("I", b"" if words is None else words.tobytes())
        if self._stack and not self._stack[-1]:
            raise ValueError("the last word is zero")
        self._state = 0
        while self._stack and self._state < 1 << _WORD:
            self._state = self._state << _WORD | self._stack.pop()

    def encode_reverse(self, symbols: npt.NDArray[np.int32], bounds: list[int]) -> None:
        """Encode symbols in reverse, so that they decode in order; ``bounds`` comes from `cumulative_frequencies`."""
        state, stack = self._state, self._stack
        for symbol in reversed(array("i", symbols.tobytes())):
            frequency = bounds[symbol + 1] - bounds[symbol]
            if state >> (2 * _WORD - _PRECISION) >= frequency:
                stack.append(state & 0xFFFFFFFF)
                state >>= _WORD
            state = (state // frequency << _PRECISION) + state % frequency + bounds[symbol]
        self._state = state

    def decode(self, bounds: list[int], count: int) -> npt.NDArray[np.int32]:
        """Decode the next ``count`` symbols; ``bounds`` comes from `cumulative_frequencies`."""
        state, stack, symbols = self._state, self._stack, []
        for _ in range(count):
            quantile = state & 0xFFFFFF
            symbol = bisect_right(bounds, quantile) - 1
            symbols.append(symbol)
            state = (state >> _PRECISION) * (bounds[symbol + 1] - bounds[symbol]) + quantile - bounds[symbol]
            if state <= 0xFFFFFFFF and stack:
                state = state << _WORD | stack.pop()
        self._state = state
        return np.array(symbols, np.int32)

    def get_compressed(self) -> npt.NDArray[np.uint32]:
        """Return the encoded data as uint32: the values emitted so far, then the state (low half first, no leading zeros)."""
        state = [self._state >> shift & 0xFFFFFFFF for shift in range(0, self._state.bit_length(), _WORD)]
        return np.array(self._stack + array("I", state), np.uint32)

    def is_empty(self) -> bool:
        """Return whether everything has been decoded."""
        return not self._state and not self._stack
