"""Whether a change of the replica goes on in the direction of the last one, judged on a fixed sample of the weights.

The scale with the least error shortens each change by an eighth at two bits, so the replica trails a model that moves on.
That delay sends a GAN in circles. But where local training converges within a round, the nodes undo the replica's error
themselves, and changes of full length would let it grow. Such a change opposes the last one.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence

import numpy as np
import numpy.typing as npt
from torch import Tensor

from flwr_robustcomp.compressors.coding.values import Values, as_tensor

__all__ = ["continues", "sampled_change", "signs_of"]

_SAMPLE = 2048
"""About so many weights are read, which gives a cosine to about 0.03."""

_STRIDE = 2_654_435_761
"""It is prime, so that the sample does not align with an array's rows."""


def sampled_change(
    model: Mapping[str, Tensor], replica: Mapping[str, Values], lossy: Collection[str]
) -> npt.NDArray[np.float64]:
    """Return the model minus the replica in the sampled weights, with zeros outside the ``lossy`` arrays."""
    total = sum(tensor.numel() for tensor in model.values())
    parts = []
    for name, tensor in model.items():
        count = _SAMPLE * tensor.numel() // total
        part = np.zeros(count)
        if name in lossy:
            places = np.arange(count) * _STRIDE % tensor.numel()
            with np.errstate(over="ignore", invalid="ignore"):
                part = tensor.take(as_tensor(places)).double().numpy() - replica[name].take(places)
        parts.append(part)
    return np.nan_to_num(np.concatenate(parts), posinf=0, neginf=0)


def signs_of(change: npt.NDArray[np.float64]) -> tuple[int, ...]:
    """Return what `continues` needs to know of a sampled change; nothing if it is zero."""
    if not change.any():
        return ()
    return tuple(np.sign(change).astype(int).tolist())


def continues(change: npt.NDArray[np.float64], last_signs: Sequence[int]) -> bool:
    """Whether a sampled change points the way of the last one. The first does not."""
    if len(last_signs) != len(change):
        return False
    return math.fsum(change * np.array(last_signs) / len(change)) > 0
