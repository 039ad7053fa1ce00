"""Entropy coding with an asymmetric numeral system (ANS), by ``constriction`` or in plain Python.

Both coders write the same bytes. ANS is needed only for QSGD with more than 127 levels.

The coder is ``AnsCoder`` of the ``constriction`` library (Bamler 2022): 32-bit words, a 64-bit state and 24-bit probabilities.
Plain Python is the fallback, and `encode_symbols` specifies the format. ANS is a bijection: if decoding all symbols
leaves the coder empty, the bytes were their only valid (canonical) encoding.
"""

from __future__ import annotations

import functools
import logging
import struct
from array import array
from bisect import bisect_right
from collections.abc import Iterator
from typing import Any

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.coding.bits import pack_uints, packed_size, padding_is_zero, unpack_uints
from flwr_robustcomp.errors import WireError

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


Symbols = npt.NDArray[np.int32]

_RANGE = struct.Struct("<HH")
_CHUNK = 1 << 16


def encode_ranks(ranks: Symbols, counts: npt.NDArray[np.int64]) -> bytes:
    """ANS-encode symbols in [0, k) without a header; the decoder must know their positive ``counts``, shape (k,).

    The size is within 0.1 % plus 8 bytes of the entropy. For k = 1 the result is empty.
    """
    if counts.size == 1:
        return b""
    coder_class, model = _backend(counts)
    coder = coder_class()
    coder.encode_reverse(ranks, model)
    words: npt.NDArray[np.uint32] = coder.get_compressed()
    return words.astype("<u4").tobytes()


def decode_ranks(words: bytes, counts: npt.NDArray[np.int64]) -> Iterator[tuple[int, Symbols]]:
    """Decode the output of `encode_ranks` in chunks, yielding (start index, symbols).

    Raises `WireError` if the words do not encode symbols with these counts. That may happen only after the last chunk.
    """
    n = int(counts.sum())
    if len(words) % 4 or (counts.size == 1 and words):
        raise WireError("the coder's words have the wrong length")
    if counts.size == 1:
        for start in range(0, n, _CHUNK):
            yield start, np.zeros(min(_CHUNK, n - start), np.int32)
        return
    coder_class, model = _backend(counts)
    try:
        coder = coder_class(np.frombuffer(words, "<u4").astype(np.uint32))
    except ValueError as error:
        raise WireError("the coder's last word is zero") from error
    seen = np.zeros(counts.size, np.int64)
    for start in range(0, n, _CHUNK):
        ranks: Symbols = coder.decode(model, min(_CHUNK, n - start))
        seen += np.bincount(ranks, minlength=counts.size)
        yield start, ranks
    if not coder.is_empty() or not np.array_equal(seen, counts):
        raise WireError("the coder's words are not the encoding of symbols with these counts")


def encode_symbols(symbols: Symbols) -> bytes:
    """ANS-encode n >= 1 symbols in [0, 2**16), together with their histogram.

    Notes
    -----
    The code starts with the smallest and the largest symbol as u16, then the counts of that range except the last, in
    bit_length(n) bits each. The ranks among the k occurring symbols follow as 32-bit ANS words, compatible with
    ``constriction``; k = 1 needs none.

    Let ``C[i]`` be the sum of the counts before rank i. Then ``left[i] = i + floor(C[i] * ((2^24 - k) / n))`` in double
    precision, and ``left[k] = 2^24``. The words form a stack whose top is the last, which is never zero. The state starts as
    the top word, times 2^32 plus the next if there is one. State and stack must end empty, with the announced counts. A step
    is:

        q = state % 2^24  # left[i] <= q < left[i + 1]
        state = (state >> 24) * (left[i + 1] - left[i]) + q - left[i]
        if state < 2^32 and words remain: state = state * 2^32 + pop()
    """
    low, high = int(symbols.min()), int(symbols.max())
    counts = np.bincount(symbols - low, minlength=high - low + 1)
    head = _RANGE.pack(low, high) + pack_uints(counts[:-1].astype(np.uint32), _width(symbols.size))
    present = np.flatnonzero(counts)
    ranks = np.zeros(counts.size, np.int32)
    ranks[present] = np.arange(present.size)
    return head + encode_ranks(ranks[symbols - low], counts[present])


def histogram(body: bytes, n: int, alphabet: int) -> tuple[int, npt.NDArray[np.int64], bytes]:
    """Parse the header that `encode_symbols` wrote for n symbols in [0, alphabet), without decoding the symbols.

    Returns
    -------
    low : int
        The smallest symbol.
    counts : numpy.ndarray, shape (high - low + 1,), int64
        The count of each symbol from ``low`` upwards; they sum to n.
    words : bytes
        The rest of the body, which holds the ANS words.

    Raises
    ------
    WireError
        If the counts are truncated or not canonical.
    """
    if len(body) < _RANGE.size:
        raise WireError("truncated counts")
    low, high = _RANGE.unpack_from(body)
    if not low <= high < alphabet:
        raise WireError(f"symbols must lie in [0, {alphabet}), got [{low}, {high}]")
    width = _width(n)
    stop = _RANGE.size + packed_size(high - low, width)
    table = body[_RANGE.size : stop]
    if len(table) != stop - _RANGE.size or (table and not padding_is_zero(table, (high - low) * width)):
        raise WireError("truncated or non-canonical counts")
    counts = np.append(unpack_uints(table, high - low, width).astype(np.int64), 0)
    counts[-1] = n - counts.sum()
    if counts[-1] <= 0 or counts[0] <= 0:
        raise WireError(f"counts must sum to {n} and begin and end above zero")
    return int(low), counts, body[stop:]


def decode_chunks(body: bytes, n: int, alphabet: int) -> Iterator[tuple[int, Symbols]]:
    """Decode the n symbols in [0, alphabet) that `encode_symbols` wrote; yield them in chunks, as (start index, symbols).

    Raises `WireError` as `histogram` and `decode_ranks` do, possibly only after the last chunk.
    """
    low, counts, words = histogram(body, n, alphabet)
    present = np.flatnonzero(counts)
    values = (present + low).astype(np.int32)
    for start, ranks in decode_ranks(words, counts[present]):
        yield start, values[ranks]


def decode_symbols(body: bytes, n: int, alphabet: int) -> Symbols:
    """Decode the n symbols that `encode_symbols` wrote, shape (n,); raises `WireError` for an invalid encoding."""
    return np.concatenate([chunk for _, chunk in decode_chunks(body, n, alphabet)])


def _backend(counts: npt.NDArray[np.int64]) -> tuple[Any, Any]:
    """Return (ANS coder class, probability model) for k >= 2 symbols with these counts, from constriction if installed."""
    try:
        from constriction import stream  # noqa: PLC0415 (not on every platform)
    except ImportError:
        _warn_of_slow_coder()
        return AnsCoder, cumulative_frequencies(counts)
    return stream.stack.AnsCoder, stream.model.Categorical(counts.astype(np.float64), perfect=False)


@functools.cache
def _warn_of_slow_coder() -> None:
    logging.getLogger("flwr").warning("constriction is not installed: QSGD above 127 levels is coded in Python, which is slow")


def _width(n: int) -> int:
    return int(n).bit_length()
