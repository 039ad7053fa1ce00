"""Malformed encodings that a short random search seldom finds."""

import struct
from dataclasses import replace

import numpy as np
import pytest

from flwr_robustcomp.compressors import SparseTernary
from flwr_robustcomp.compressors.coding import levels, support
from flwr_robustcomp.errors import WireError
from tests.compressors.samples import gaussian

FORM = levels.LevelForm(levels.Integers(120), "entropy")
SKEWED = (np.arange(640) % 4 == 0).astype(np.int16)


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        (struct.pack("<BhBH", 1, 0, 1, 0xFFFF), "padding bits"),
        (b"\x02\x01", "truncated entries"),
        (struct.pack("<BII", 2, 21, 0), "entries must be 1 to 20"),
        (b"\x00" + FORM.fixed.pack(SKEWED), "the form that suits them"),
    ],
    ids=["padding", "truncated", "too many entries", "needlessly fixed"],
)
def test_malformed_levels(body, reason):
    with pytest.raises(WireError, match=reason):
        FORM.measured(body, 0, SKEWED.size, None)


def test_levels_coded_with_other_frequencies(monkeypatch):
    frequencies_of = levels.frequencies_of
    with monkeypatch.context() as patch:
        patch.setattr(levels, "frequencies_of", lambda counts: frequencies_of(counts + 50))
        body = FORM.write(SKEWED)
    with pytest.raises(WireError, match="frequencies are not those"):
        FORM.measured(body, 0, SKEWED.size, None)


def test_a_support_that_marks_the_wrong_rows_as_holed(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(support, "_HOLED", 1)
        data = support.write_support(~np.eye(8, dtype=bool).ravel(), ((8, 8),))
    with pytest.raises(WireError, match="holed rows"):
        support.read_support(data, ((8, 8),))


def test_malformed_sparse_ternary_payloads():
    compressor = SparseTernary(k=3, coding="fixed")
    payload = compressor.compress(-gaussian(40).abs())
    with pytest.raises(WireError, match="zero magnitude"):
        compressor.check(replace(payload, scalars=(*payload.scalars[:2], 0.0)))
    with pytest.raises(WireError, match="padding bits"):
        compressor.check(replace(payload, body=b"\xff" + payload.body[1:]))
