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

from flwr_robustcomp.compressors.arraywise.folding import sampled_places
from flwr_robustcomp.compressors.coding.values import Values, as_tensor

__all__ = ["continues", "sampled_change", "signs_of"]


def sampled_change(
    model: Mapping[str, Tensor], replica: Mapping[str, Values], lossy: Collection[str]
) -> npt.NDArray[np.float64]:
    """Return the model minus the replica in the sampled weights, with zeros outside the ``lossy`` arrays."""
    total = sum(tensor.numel() for tensor in model.values())
    sample_size = len(sampled_places(total))
    parts = []
    for name, tensor in model.items():
        count = sample_size * tensor.numel() // total
        part = np.zeros(count)
        if name in lossy:
            places = sampled_places(tensor.numel())[:count]
            with np.errstate(over="ignore", invalid="ignore"):
                part = tensor.take(as_tensor(places)).double().numpy() - replica[name].take(places).astype(np.float64)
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
