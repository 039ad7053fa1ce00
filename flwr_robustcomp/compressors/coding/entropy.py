"""Entropy coding with an asymmetric numeral system (ANS), using the symbols' empirical counts as the model.

The coder is ``AnsCoder`` of the ``constriction`` library (Bamler 2022): 32-bit words, a 64-bit state and 24-bit probabilities.
The `ans` module is the fallback, and `encode_symbols` specifies the format. ANS is a bijection: if decoding all symbols
leaves the coder empty, the bytes were their only valid (canonical) encoding.
"""

from __future__ import annotations

import functools
import logging
import struct
from collections.abc import Iterator
from typing import Any

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.coding.ans import AnsCoder, cumulative_frequencies
from flwr_robustcomp.compressors.coding.bits import pack_uints, packed_size, padding_is_zero, unpack_uints
from flwr_robustcomp.errors import WireError

__all__ = ["decode_chunks", "decode_ranks", "decode_symbols", "encode_ranks", "encode_symbols", "histogram"]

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
