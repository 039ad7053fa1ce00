"""The rounded form of a whole model: its bytes, its error, and what its reader refuses."""

import zlib

import numpy as np
import pytest
from flwr.app import Array

from flwr_robustcomp.compressors.coding import values
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.wire.rounded import STYPE, Kind, nearest, read, write

X = np.array([[1.0, -0.3, 0.0], [3e-20, -0.0, 1.0078125]], np.float32)
ROUNDED = np.array([[1.0, -0.30078125, 0.0], [1.109375 * 2.0**-65, -0.0, 1.015625]], np.float32)
GOLDEN = {
    Kind.VALUES: "007801aaaf65b063a807886116035f03136000153402e4",
    Kind.ROUND: "01",
    Kind.REST: "0278016298c5708c81012086990cab191800626064606460040c00228502a8",
}


def test_one_entry_in_any_band_decides_that_all_keep_seven_bits(monkeypatch):
    monkeypatch.setattr(values, "BAND", 4)
    x = np.full(10, 1.0078125, np.float32)
    assert (read(write(x, "float32")) == x).all()
    x[-1] = 1.01
    assert (read(write(x, "float32")) == 1.015625).all()


@pytest.mark.parametrize("dtype", ["bfloat16", "float16", "float32", "float64"])
def test_a_node_reads_what_the_server_rounds_to_in_every_band(dtype, monkeypatch):
    monkeypatch.setattr(values, "BAND", 64)
    rng = np.random.default_rng(0)
    x = values.narrowed(rng.normal(size=(7, 100)) * 10.0 ** rng.integers(-8, 3, 100), dtype)
    assert read(write(x, dtype)).tobytes() == nearest(x).tobytes()


@pytest.mark.parametrize(
    ("kind", "old", "new"), [(Kind.VALUES, None, ROUNDED), (Kind.ROUND, X, ROUNDED), (Kind.REST, ROUNDED, X)]
)
def test_golden_bytes(kind, old, new):
    golden, written = bytes.fromhex(GOLDEN[kind]), write(X, "float32", kind)
    assert read(Array("float32", X.shape, "robustcomp/rounded/1", golden), old).tobytes() == new.tobytes()
    # Builds of zlib may choose other codes.
    content = [(data[0], zlib.decompressobj().decompress(data[1:])) for data in (golden, written.data)]
    assert written.stype == STYPE and content[0] == content[1]


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
def test_the_error_is_relative_at_under_ten_bits(dtype):
    x = (np.random.default_rng(0).normal(size=(4, 10_000)) * [[1e-3], [1], [1], [100]]).astype(dtype)
    kept = x.astype(np.promote_types(dtype, "float32"))
    np.testing.assert_allclose(read(write(kept, dtype)), kept, rtol=2**-7 * (1 + 1e-4))
    assert 8 * len(write(kept[1:3], dtype).data) < 10 * x[1:3].size


def test_the_rest_restores_every_bit_and_bfloat16_loses_none():
    x = np.random.default_rng(0).integers(0, 0x7E000000, 20_000, np.uint32).view(np.float32) * np.tile([1, -1], 10_000).astype(
        "f"
    )
    assert read(write(x, "float32", Kind.REST), nearest(x)).tobytes() == x.tobytes()
    halves = (x.view(np.uint32) & 0xFFFF0000).view(np.float32)
    assert read(write(halves, "bfloat16")).astype(np.float32).tobytes() == halves.tobytes()


@pytest.mark.parametrize(
    ("dtype", "shape", "planes", "message"),
    [
        ("float32", (2**40,), bytes(2), "at most"),
        ("float32", (10**6,), bytes(2 * 10**6), "at most"),
        ("float32", (2,), bytes(10**6), "one zlib stream of 4 bytes"),
        ("float32", (1,), b"\xff\0", "finite"),
        ("float16", (1,), b"\xa0\0", "finite"),
        ("int32", (1,), bytes(2), "floating dtype"),
        ("float32", (-1, -1), bytes(2), "must have entries"),
    ],
    ids=["huge shape", "bomb", "long stream", "infinity", "overflow", "integers", "negative shape"],
)
def test_a_malformed_array_is_refused(dtype, shape, planes, message):
    with pytest.raises(WireError, match=message):
        read(Array(dtype, shape, STYPE, b"\0" + zlib.compress(planes)))


def test_mutated_arrays_are_refused_or_finite():
    rng, outcomes = np.random.default_rng(0), set()
    for _ in range(3000):
        data = write(X, "float32", Kind(rng.integers(3))).data
        inside = len(data) > 1 and rng.random() < 0.5  # else the checksum would stop nearly all
        body = bytearray(zlib.decompress(data[1:]) if inside else data)
        start = rng.integers(len(body))
        body[start : start + rng.integers(3)] = rng.bytes(rng.integers(3))
        dtype = rng.choice(["float32", "float32", "float16", "bfloat16", "float64", "object"])
        shape = [X.shape, X.shape, X.shape, (6,), (), (0,), (2**62, 4)][rng.integers(7)]
        array = Array(str(dtype), shape, STYPE, data[:1] + zlib.compress(body) if inside else bytes(body))
        try:
            values = read(array, [None, ROUNDED][rng.integers(2)])
        except WireError:
            outcomes.add("refused")
        else:
            outcomes.add(array.data[0])
            assert values.shape == shape and np.isfinite(values).all()
    assert outcomes == {"refused", *Kind}
