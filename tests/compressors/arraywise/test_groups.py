"""An update that is encoded a few arrays at a time has the bytes of one that is encoded whole."""

import numpy as np
import pytest

from flwr_robustcomp import Arraywise
from flwr_robustcomp.compressors.coding.values import rounded
from tests.support.effort import effort

SHAPES = [(7,), (30, 30), (2000,), (64, 100), (130, 67), (9000, 2), (20, 5, 9, 9), (3, 9000)]


def drawn_array(rng, shape):
    """Return an array that is dense, has idle rows, or is idle as a whole."""
    values = rng.normal(size=shape)
    values[rng.random(shape[0]) < rng.choice([0, 0, 0.5, 1])] = 0
    return values.ravel()


@pytest.mark.parametrize("seed", range(effort(30, 1000)))
def test_the_bytes_are_equal(seed, small_groups):
    rng = np.random.default_rng(seed)
    shapes = [SHAPES[i] for i in rng.integers(len(SHAPES), size=rng.integers(1, 9))]
    dtype = str(rng.choice(["float32", "bfloat16", "float16"]))
    arrays = [rounded(drawn_array(rng, shape), dtype).astype(np.float32) for shape in shapes]
    compressor = Arraywise([2, 3, 0.25, 0.1][seed % 4]).for_round(seed).for_shapes(shapes)
    compressor = compressor.with_exact(np.flatnonzero(rng.random(len(shapes)) < 0.2).tolist())
    groups = []

    def read(group):
        groups.append(group)
        return np.concatenate(arrays[group.start : group.stop])

    moved = {number for number, array in enumerate(arrays) if array.any()}
    sent = []
    encoded = compressor.encode_in_groups(read, moved, dtype, sent.append)
    assert encoded == compressor.encode_values(np.concatenate(arrays), dtype)
    if dtype == "float32" or compressor.folds == 1:  # else the sums of a fold that travel exactly are rounded once more
        whole = np.concatenate(sent[::-1])
        np.testing.assert_array_equal(whole, compressor.decode_values(*encoded, whole.shape, dtype))
    assert sorted(number for group in groups for number in group) == list(range(len(shapes)))
    assert all(len(group) == 1 or sum(arrays[number].size for number in group) <= small_groups for group in groups)
