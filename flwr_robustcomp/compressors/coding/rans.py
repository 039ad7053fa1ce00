"""An interleaved rANS entropy coder for quantisation levels. Its symbols, called words, are runs of up to eight levels.

The state x lies in [2^16, 2^32). To encode a word of frequency f and cumulative frequency c, the lower 16 bits of x are emitted
if x >= 2^20 f; then x becomes (x div f) 2^12 + x mod f + c. Decoding undoes both (Duda 2013). With one state, each step would
wait for the previous one, so words go round-robin to up to four states (*lanes*). All lanes emit into one stream, in the order
in which the decoder needs the bits (Giesen 2014).

Each segment of 16,384 levels is coded independently. So threads can decode segments in parallel, and a sum of many vectors
decodes only one segment of each at a time.
"""

from __future__ import annotations

import itertools
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.ops import accelerator

# Levels that are mostly 0 carry one or two bits each, but a coding step takes the same time however few bits it writes. So a
# symbol is a *word* of one to eight levels. The words are the leaves of a tree, which starts with the single levels. The most
# probable leaf is repeatedly replaced by its extensions, up to 256 leaves (Tunstall 1967). A word is not extended beyond eight
# levels, or if its probability is below 1/256, where that costs more than it saves. Every sequence splits into words uniquely.
# A word's probability is the product of its levels' probabilities, so only the level frequencies are sent.

BITS = 12
"""The precision of the rANS coder's probabilities, in bits: the frequencies in each of its tables sum to 2^12."""

RANGE = 256
"""The most symbols that an rANS model may have, and the most consecutive quantisation levels that it may cover."""

_LONGEST = 8
"""The maximum number of consecutive quantisation levels that the rANS coder combines into one symbol."""

_SLOTS = 1 << BITS
"""The sum of all symbol frequencies in an rANS model, and so the number of entries in its decoding table."""

_WHOLE = 1 << 30
"""Probability 1 in fixed point. Integer probabilities make every machine build the same rANS tables."""

TABLES = np.dtype(
    [
        ("frequencies", "<u2", _SLOTS),
        ("offsets", "<u2", _SLOTS),
        ("words", "u1", _SLOTS),
        ("levels", "<i2", (RANGE, _LONGEST)),
        ("lengths", "u1", RANGE),
    ]
)
"""The layout of the rANS decoding tables, which matches `Tables` in kernels/words.h.

A symbol (word) is a short run of quantisation levels, and the state's low 12 bits select a slot. Per slot, the tables hold its
symbol's frequency, its offset among that symbol's slots, and the symbol. Per symbol, they hold its levels and their count.
"""

Frequencies = npt.NDArray[np.uint16]


@dataclass(frozen=True, eq=False)
class Words:
    """The encoding and decoding tables of an rANS model whose symbols are words, which are short runs of levels.

    Attributes
    ----------
    low : int
        The smallest level.
    memory : numpy.ndarray, uint8
        The decoding tables, as raw bytes.
    nodes : numpy.ndarray, shape (256 * range,), uint32
        The encoder's trie, rooted at node 0. ``nodes[node + level - low]`` is 256 + the word's index if this level ends a word,
        and otherwise 2^16 times the next node.
    """

    low: int
    memory: npt.NDArray[np.uint8]
    nodes: npt.NDArray[np.uint32]

    @property
    def tables(self) -> npt.NDArray[np.void]:
        """The decoding tables, viewed as one record of dtype `TABLES`."""
        return self.memory.view(TABLES)[0]  # type: ignore[no-any-return]


def frequencies_of(counts: npt.NDArray[np.int64]) -> Frequencies:
    """Normalise level counts to rANS frequencies that sum to 4096; a frequency is zero exactly where the count is.

    A positive count c becomes 1 + floor(c (4096 - k) / n), where n is the total and k the number of positive counts. The
    remainder goes to the first of the most frequent levels.
    """
    present = counts > 0
    frequencies = np.where(present, 1 + counts * (_SLOTS - int(present.sum())) // int(counts.sum()), 0)
    frequencies[counts.argmax()] += _SLOTS - int(frequencies.sum())
    return frequencies.astype(np.uint16)


def words_of(frequencies: Frequencies, low: int) -> Words:
    """Build the rANS tables from the frequencies of at most 256 levels starting at ``low``; two or more must be non-zero."""
    memory, nodes = np.zeros(TABLES.itemsize, np.uint8), np.empty(RANGE * frequencies.size, np.uint32)
    words = Words(low, memory, nodes)
    _make(frequencies, words)
    return words


@accelerator.make_words
def _make(frequencies: Frequencies, words: Words) -> None:
    _grow(words.tables, words.nodes, frequencies.tolist(), words.low)


def _grow(tables: npt.NDArray[np.void], nodes: npt.NDArray[np.uint32], frequencies: list[int], low: int) -> None:
    """Build the rANS decoding ``tables`` and the encoder's trie ``nodes`` in place.

    ``frequencies`` are those of the levels from ``low`` upwards. Levels are grouped into symbols by Tunstall's method.
    """
    levels = [level for level, frequency in enumerate(frequencies) if frequency]
    words: list[tuple[int, ...]] = [()]
    weights, places, node = [_WHOLE], [0], 0
    while len(words) + len(levels) - 1 <= RANGE:
        growing = [
            weight if len(word) < _LONGEST and weight >= _WHOLE // RANGE else 0
            for word, weight in zip(words, weights, strict=True)
        ]
        if not max(growing):
            break
        longer = growing.index(max(growing))
        word, weight = words[longer], weights[longer]
        if node:
            nodes[places[longer]] = node << 16
        for level in levels:  # the first continuation takes the word's place, the others come last
            made = (*word, level), weight * frequencies[level] >> BITS, node + level
            if level == levels[0]:
                words[longer], weights[longer], places[longer] = made
            else:
                for known, new in zip((words, weights, places), made, strict=True):
                    known.append(new)  # type: ignore[attr-defined]
        node += len(frequencies)
    for number, (word, place) in enumerate(zip(words, places, strict=True)):
        nodes[place] = RANGE + number
        tables["levels"][number, : len(word)] = np.array(word) + low
        tables["lengths"][number] = len(word)
    total, free = sum(weights), _SLOTS - len(words)
    shares = np.array([1 + weight * free // total for weight in weights])
    shares[weights.index(max(weights))] += _SLOTS - shares.sum()
    tables["words"] = np.repeat(np.arange(len(words)), shares)
    tables["frequencies"] = np.repeat(shares, shares)
    tables["offsets"] = np.arange(_SLOTS) - np.repeat(np.cumsum(shares) - shares, shares)


_LANES = 4
"""The maximum number of rANS states that take turns on one byte stream, so that the processor can overlap their steps."""

_PER_LANE = 1 << 12
"""The rANS coder interleaves several states for speed. A segment of n quantisation levels uses max(1, n // this) of them."""

SEGMENT = _LANES * _PER_LANE
"""Quantisation levels are rANS-coded in independent segments of this many, which can be decoded separately."""


_LOWEST = 1 << 16
"""The lower bound of an rANS state, and its initial value."""

Levels = npt.NDArray[np.int16]
Ends = npt.NDArray[np.int64]


@accelerator.write_segments
def write_segments(levels: Levels, words: Words) -> tuple[bytes, npt.NDArray[np.int64]]:
    """rANS-encode quantisation levels in independent segments of `SEGMENT`; return all the bytes, and each segment's size.

    Every level must occur in the model ``words``. A segment holds its final states (4 bytes each), then its renormalisation
    output (2 bytes each).
    """
    first_slots = np.flatnonzero(words.tables["offsets"] == 0)
    ranges = [*zip(first_slots.tolist(), words.tables["frequencies"][first_slots].tolist(), strict=True)]
    segments = (levels[start : start + SEGMENT] for start in range(0, levels.size, SEGMENT))
    parts = [_write_segment(_cut(segment, words).tolist(), ranges, _lanes(segment.size)) for segment in segments]
    return b"".join(parts), np.array([len(part) for part in parts], np.int64)


@accelerator.read_segments
def read_segments(data: npt.NDArray[np.uint8], ends: Ends, d: int, words: Words) -> Levels | None:
    """Decode d levels from `write_segments`; return None if the encoding is invalid.

    ``ends`` holds the ascending end offset of each segment in ``data``; the last is ``data.size``.
    """
    tables = words.tables
    out = np.empty(d, np.int16)
    for start, segment in zip(range(0, d, SEGMENT), np.split(data, ends[:-1]), strict=True):
        n = min(SEGMENT, d - start)
        slots = _read_slots(segment, n, tables)
        if slots is None:
            return None
        symbols = tables["words"][slots]
        levels = tables["levels"][symbols][np.arange(_LONGEST) < tables["lengths"][symbols, None]]
        if (levels[n:] != words.low).any():
            return None
        out[start : start + n] = levels[:n]
    return out


def _lanes(n: int) -> int:
    """Return how many interleaved rANS states are used to code a segment of n quantisation levels."""
    return max(1, n // _PER_LANE)


def _write_segment(symbols: list[int], ranges: list[tuple[int, int]], lanes: int) -> bytes:
    """Encode the words ``symbols``, from the last to the first. ``ranges`` has each word's first slot and frequency."""
    states = [_LOWEST] * lanes
    refills = []
    for turn in reversed(range(len(symbols))):
        first, frequency = ranges[symbols[turn]]
        state = states[turn % lanes]
        if state >= frequency << 32 - BITS:
            refills.append(state & 0xFFFF)
            state >>= 16
        states[turn % lanes] = (state // frequency << BITS) + state % frequency + first
    return np.array(states, "<u4").tobytes() + np.array(refills[::-1], "<u2").tobytes()


def _cut(levels: Levels, words: Words) -> npt.NDArray[np.int64]:
    """Parse quantisation levels into rANS symbols, each a short run of levels; the smallest level pads out the last run."""
    n = levels.size
    symbols = np.zeros(n + 8, np.int64)
    symbols[:n] = levels.astype(np.int64) - words.low
    word_nodes, lengths = words.nodes[symbols[:n]].astype(np.int64), np.ones(n, np.int64)
    going = np.flatnonzero(word_nodes >> 16)
    while going.size:  # every place is treated as if a word began there
        word_nodes[going] = words.nodes[(word_nodes[going] >> 16) + symbols[going + lengths[going]]]
        lengths[going] += 1
        going = going[word_nodes[going] >> 16 > 0]
    begins, place, step = [], 0, lengths.tolist()
    while place < n:
        begins.append(place)
        place += step[place]
    return word_nodes[begins] - RANGE


def _read_slots(segment: npt.NDArray[np.uint8], n: int, tables: npt.NDArray[np.void]) -> list[int] | None:
    """Return the slots of the words that cover a segment's n levels, or None if its bytes encode no such words."""
    lanes = _lanes(n)
    if segment.size < 4 * lanes or segment.size % 2:
        return None
    states = segment[: 4 * lanes].view("<u4").tolist()
    if min(states) < _LOWEST:
        return None
    refills = segment[4 * lanes :].view("<u2")[::-1].tolist()
    frequencies = tables["frequencies"].tolist()
    offsets = tables["offsets"].tolist()
    lengths = tables["lengths"][tables["words"]].tolist()
    slots = []
    for lane in itertools.cycle(range(lanes)):
        slot = states[lane] % _SLOTS
        state = frequencies[slot] * (states[lane] >> BITS) + offsets[slot]
        if state < _LOWEST:
            if not refills:
                return None
            state = state << 16 | refills.pop()
        states[lane] = state
        slots.append(slot)
        n -= lengths[slot]
        if n <= 0:
            break
    if refills or states != [_LOWEST] * lanes:
        return None
    return slots
