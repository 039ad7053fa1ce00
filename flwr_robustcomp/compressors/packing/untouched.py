"""The untouched slices of an array along its later axes, such as the outputs that a node leaves frozen in a Keras kernel.

`Arraywise` keeps the noise of rounding out of untouched rows. With these masks, the server does the same for any other axis.
"""

from __future__ import annotations

import numpy as np

from flwr_robustcomp.compressors.arraywise.form import QUIET
from flwr_robustcomp.compressors.coding.values import Values, widened
from flwr_robustcomp.compressors.packing.exact import least_sampled_energy, mean_square_step
from flwr_robustcomp.compressors.packing.padding import Padding

__all__ = ["untouched_slices"]

_BAND = 1 << 16
"""About so many entries are read at a time."""


@np.errstate(over="ignore", invalid="ignore")
def untouched_slices(before: Values, after: Values) -> Padding:
    """Return, by axis from the second on, a mask of the slices whose update is zero or `QUIET` beside the whole array's.

    Examples
    --------
    >>> import numpy as np
    >>> untouched_slices(np.zeros((2, 3)), np.array([[1.0, 0, 1], [1, 0, 0]]))
    {1: array([False,  True, False])}
    """
    limit = QUIET * mean_square_step(before, after) * after.size
    axes = [axis for axis in range(1, after.ndim) if after.shape[axis] > 1]
    axes = [axis for axis in axes if least_sampled_energy(before, after, axis) <= limit / after.shape[axis]]  # few or none
    energies = {axis: np.zeros(after.shape[axis]) for axis in axes}
    rows = max(1, _BAND * len(after) // after.size)
    for start in range(0, len(after), rows):
        if not energies:
            break
        steps = np.subtract(widened(after[start : start + rows]), widened(before[start : start + rows]), dtype=np.float64)
        for axis, sums in energies.items():
            sums += np.einsum(steps, range(steps.ndim), steps, range(steps.ndim), [axis])
        energies = {axis: sums for axis, sums in energies.items() if sums.min() <= limit / len(sums)}
    return {axis: sums <= limit / len(sums) for axis, sums in energies.items()}
