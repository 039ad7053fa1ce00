"""The rounding of a replica: its bytes, its error, and what its reader refuses."""

import numpy as np
import pytest
from flwr.app import Array

from flwr_robustcomp.compressors.coding import values
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.wire import deflated, npy
from flwr_robustcomp.wire.rounded import STYPES, nearest, read, write

X = np.array([[1.0, -0.3, 0.0], [3e-20, -0.0, 1.0078125]], np.float32)
ROUNDED = np.array([[1.0, -0.30078125, 0.0], [1.109375 * 2.0**-65, -0.0, 1.015625]], np.float32)
SECOND_ROW = np.array([False, True])
GOLDEN = [
    (STYPES[0], "01", X, ROUNDED),
    (STYPES[1], "40", X, np.stack([X[0], ROUNDED[1]])),
]


def test_one_entry_in_any_band_decides_that_all_keep_seven_bits(monkeypatch):
    monkeypatch.setattr(values, "BAND", 4)
    x = np.full(10, 1.0078125, np.float32)
    assert (nearest(x) == x).all()
    x[-1] = 1.01
    assert (nearest(x) == 1.015625).all()


@pytest.mark.parametrize("dtype", ["bfloat16", "float16", "float32", "float64"])
def test_a_node_rounds_the_rows_that_the_server_rounds(dtype, monkeypatch):
    monkeypatch.setattr(values, "BAND", 64)
    rng = np.random.default_rng(0)
    x = values.narrowed(rng.normal(size=(11, 2, 50)) * 10.0 ** rng.integers(-8, 3, 50), dtype)
    for rows in (rng.random(11) < 0.5, np.full(11, True)):
        rounded = read(write(x.shape, dtype, rows), x)
        assert rounded.tobytes() == nearest(x, rows).tobytes()
        assert (rounded[rows].tobytes(), rounded[~rows].tobytes()) == (nearest(x)[rows].tobytes(), x[~rows].tobytes())


@pytest.mark.parametrize(("stype", "golden", "old", "new"), GOLDEN)
def test_golden_bytes(stype, golden, old, new):
    assert read(Array("float32", X.shape, stype, bytes.fromhex(golden)), old).tobytes() == new.tobytes()


def test_the_writer_has_the_golden_bytes():
    written = [write(X.shape, "float32", rows) for rows in (np.full(2, True), SECOND_ROW)]
    assert [(array.stype, array.data.hex()) for array in written] == [golden[:2] for golden in GOLDEN]


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
def test_the_error_is_relative_at_about_ten_bits(dtype):
    x = (np.random.default_rng(0).normal(size=(4, 10_000)) * [[1e-3], [1], [1], [100]]).astype(dtype)
    np.testing.assert_allclose(nearest(x).astype(float), x.astype(float), rtol=2**-7 * (1 + 1e-4))
    bits = 8 * len(deflated.encode(npy.Stored.of(nearest(x[1:3]), dtype)).data) / x[1:3].size
    assert bits < (10.5 if dtype == "float64" else 10)


@pytest.mark.parametrize("shape", [(2**62, 4), (10**7,), (2001,)])
def test_a_deflated_array_cannot_claim_more_than_it_holds(shape):
    array = deflated.encode(npy.Stored(np.zeros(2000, np.float32), "float32"))
    with pytest.raises(WireError):
        deflated.decode(Array("float32", shape, array.stype, array.data))


@pytest.mark.parametrize(
    ("array", "old", "message"),
    [
        (Array("float32", X.shape, STYPES[0], b"\1"), None, "that the node holds"),
        (Array("int32", X.shape, STYPES[0], b"\1"), X.astype(np.int32), "floating array"),
        (Array("float32", (2**40,), STYPES[0], b"\1"), X, "must be"),
        (Array("float32", X.shape, STYPES[0], b"\2"), X, "no mask"),
        (Array("float32", X.shape, STYPES[1], bytes(2)), X, "no mask"),
        (Array("float16", (1,), STYPES[0], b"\1"), np.array([65504], np.float16), "finite"),
    ],
    ids=["no replica", "integers", "huge shape", "other kind", "long mask", "overflow"],
)
def test_a_malformed_array_is_refused(array, old, message):
    with pytest.raises(WireError, match=message):
        read(array, old)


def test_mutated_arrays_are_refused_or_finite():
    rng, outcomes = np.random.default_rng(0), set()
    for _ in range(3000):
        index = rng.integers(len(GOLDEN))
        stype, data = GOLDEN[index][0], bytes.fromhex(GOLDEN[index][1])
        body = bytearray(data)
        start = rng.integers(len(body))
        body[start : start + rng.integers(3)] = rng.bytes(rng.integers(3))
        dtype = rng.choice(["float32", "float32", "float16", "bfloat16", "float64", "object"])
        shape = [X.shape, X.shape, X.shape, (6,), (), (0,), (2**62, 4)][rng.integers(7)]
        array = Array(str(dtype), shape, stype, bytes(body))
        try:
            values = read(array, [None, ROUNDED][rng.integers(2)])
        except WireError:
            outcomes.add("refused")
        else:
            outcomes.add(index)
            assert values.shape == shape and np.isfinite(values).all()
    assert outcomes == {"refused", *range(len(GOLDEN))}
