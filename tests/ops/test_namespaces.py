"""Each operation gives the same bits with every kernel, in NumPy, and in torch on every device of this machine."""

import numpy as np
import pytest
import torch

from flwr_robustcomp import kernels
from flwr_robustcomp.ops import planes, signs
from flwr_robustcomp.ops.bitmaps import Bitmaps
from flwr_robustcomp.ops.clipping import ClippedSum, PackedWindow
from flwr_robustcomp.ops.folding import StripSigns, Way, add_strips
from flwr_robustcomp.ops.hadamard import MAX_BLOCK, block_sizes, rotate, unrotate
from flwr_robustcomp.ops.namespace import to_host
from flwr_robustcomp.ops.norms import magnitudes, squares, wide_squares

DEVICES = ["cpu", "cuda"] if torch.cuda.is_available() else ["cpu"]
NODES = 11
FULL = 3 * MAX_BLOCK
D = FULL + 2048 + 64
SIZES = block_sizes(D)
ROTATION = (7, 3)


def updates(dtype):
    x = np.random.default_rng(0).standard_t(3, (NODES, D)).astype(dtype)
    x[1, :MAX_BLOCK] = 0
    return x


def encoded(put, dtype, bits):
    """Encode all nodes in one call. Return their planes by node and bit, and their scales."""
    packed, norms = planes.encode(rotate(put(updates(dtype)), *ROTATION).reshape(-1), SIZES * NODES, bits, least_error=False)
    scales = norms / planes.level_norms(packed, np.array(SIZES * NODES))
    by_node = packed.reshape(bits, NODES, -1)
    return Bitmaps([by_node[k, i] for i in range(NODES) for k in range(bits)]), scales.reshape(NODES, -1)


def with_absent_node(put, dtype, bits):
    bitmaps, scales = encoded(put, dtype, bits)
    scales = np.insert(scales, 2, 0, axis=0).astype(dtype)
    return planes.PackedBlocks(bitmaps, np.delete(np.arange(NODES + 1), 2), scales, bits, *ROTATION, 0)


def rotation(put, dtype):
    x = put(updates(dtype)[:, : D - 21].copy())
    factors = np.random.default_rng(1).random((NODES, len(block_sizes(D - 21)))).astype(dtype)
    return rotate(x, *ROTATION, first=MAX_BLOCK), unrotate(x, *ROTATION, factors=factors)


def norms(put, dtype):
    x = put(updates(dtype)[:, 5:].copy())
    return magnitudes(x), squares(x), wide_squares(x), squares(x * 1e-30)


def encoding_and_decoding(put, dtype):
    for bits in (1, 2, 3, 4):
        packed = with_absent_node(put, dtype, bits)
        out = put(np.ones((NODES + 1, D - MAX_BLOCK), dtype))
        planes.decode(out, packed, MAX_BLOCK)
        yield from (packed.planes.stacked(), packed.scales, out)


def folding(put, dtype):
    matrix = put(updates(dtype).reshape(NODES, 5, -1))
    folded = put(np.zeros((NODES, 5, 700), dtype))
    strip_signs = StripSigns(7, 2**32 + 5, [0, 0b01010, 0b01100, 0b00110])
    add_strips(matrix, folded, strip_signs, Way.FOLD)
    add_strips(matrix, folded, strip_signs, Way.ADD_UNFOLDED)
    return matrix, folded


def weighted_sum(put, dtype):
    bitmaps, scales = encoded(put, dtype, 1)
    out = put(np.ones(D, dtype))
    signs.accumulate_block_signs(out, bitmaps, scales, SIZES)
    return [out]


def clipped_sum(put, dtype):
    m = NODES + 1
    coordinates = np.arange(FULL)
    for bits in (2, 4):
        room = put(np.empty((m, 2 * MAX_BLOCK), dtype))
        window = PackedWindow(with_absent_node(put, dtype, bits), 0, coordinates % 1000 > 99, room)
        total = ClippedSum(np.linspace(0, 1, m, dtype=dtype), np.arange(m) == 4, trim=2, margin=1.1, floor=0.9)
        out = put(np.empty(FULL, dtype))
        bounds = total.write(out, window, coordinates % 7 == 0)
        yield from (out, bounds, total.sums)


def inner_products(put, dtype):
    bitmaps, scales = encoded(put, dtype, 1)
    witnesses = put(np.random.default_rng(2).integers(-400, 400, (4, MAX_BLOCK), np.int16))
    yield signs.gram(bitmaps, None, scales, SIZES)
    yield signs.sign_dots(bitmaps, put(updates(np.float64)[0]), SIZES)
    yield from planes.integer_products(witnesses, with_absent_node(put, dtype, 2), MAX_BLOCK)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize(
    "operation", [rotation, norms, encoding_and_decoding, folding, weighted_sum, clipped_sum, inner_products]
)
def test_the_bits_are_the_same_everywhere(operation, dtype):
    def bits(put):
        return [to_host(result).tobytes() for result in operation(put, dtype)]

    with kernels.using(kernels.NUMPY):
        wanted = bits(np.array)
    for target in kernels.available()[:-1]:
        with kernels.using(target):
            assert bits(np.array) == wanted, target
    for device in DEVICES:
        assert bits(lambda x, device=device: torch.tensor(x, device=device)) == wanted, device


def test_nodes_that_are_encoded_together_decode_to_their_own_updates():
    x = updates(np.float32)
    out = np.empty((NODES + 1, D), np.float32)
    planes.decode(out, with_absent_node(np.array, np.float32, 2), 0)
    assert not out[2].any()
    assert (np.linalg.norm(np.delete(out, 2, axis=0) - x, axis=1) < 0.4 * np.linalg.norm(x, axis=1)).all()
