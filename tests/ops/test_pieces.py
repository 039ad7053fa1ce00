"""Blocks of coordinates in pieces: each coordinate once, in order."""

from __future__ import annotations

import numpy as np
import pytest

from flwr_robustcomp.compressors.coding.bits import pack_bits
from flwr_robustcomp.ops.bitmaps import Bitmaps, blocks_in
from flwr_robustcomp.ops.signs import PIECE, Pieces, alike

SIZES = [[795_010], [4096] * 194 + [256, 128, 2], [64] * 5000, [8] * 40 + [3], [1], [5, 3], [4, 2, 1]]


@pytest.mark.parametrize("sizes", SIZES)
def test_pieces_cover_every_coordinate_once(sizes: list[int]) -> None:
    pieces, ends = Pieces.of(sizes), np.cumsum(sizes)
    lengths = np.diff(pieces.starts)
    assert pieces.starts[0] == 0 and pieces.starts[-1] == ends[-1] and 0 < lengths.min() and lengths.max() <= PIECE
    assert np.array_equal(pieces.blocks, np.searchsorted(ends, pieces.starts[:-1], side="right"))
    assert pieces.by_block(lengths).tolist() == sizes


@pytest.mark.parametrize("sizes", SIZES)
def test_blocks_of_one_size_are_read_together(sizes: list[int]) -> None:
    d = sum(sizes)
    bits = np.random.default_rng(0).integers(0, 2, (2, d), dtype=np.bool_)
    rows, seen = Bitmaps.of_bytes([pack_bits(row) for row in bits]).stacked(), 0
    for _, count, start, size in alike(sizes, 512):
        words = blocks_in(rows, start, size, count).view(np.uint64)
        assert start == seen and words.shape[1] == count and count * words.shape[2] <= max(512, words.shape[2])
        unpacked = np.unpackbits(words.view(np.uint8), axis=2, bitorder="little")
        assert np.array_equal(unpacked[..., :size].reshape(2, -1), bits[:, start : start + size * count])
        assert not unpacked[..., size:].any()
        seen += size * count
    assert seen == d
