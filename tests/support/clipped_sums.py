"""The clipped sum of some payloads as one vector."""

import numpy as np


def write_clipped(packed, out, factors, weights, unclipped, clipping, bounds=None):
    """Write the sum that `PackedArrays.clipped` gives into the tensor ``out``, and return the losses."""
    sums, losses = packed.clipped(factors, weights, unclipped, clipping, out.numpy().dtype, bounds)
    np.concatenate([array.take() for array in sums], out=out.numpy())
    return losses
