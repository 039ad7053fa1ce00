"""Moves running statistics, such as BatchNorm's, along with the weights.

The nodes measure them before the step. Training does not read them, so attackers can shift a layer's inputs unnoticed, until
the statistics no longer fit. The root measures them before and after the step.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.filters import Matrix

__all__ = ["Model", "moved_statistics", "renewal_rates"]

Model = Mapping[str, Tensor]

_SHIFT = 1000.0
"""The probe shifts an array by this multiple of its size, beside which the noise of minibatches vanishes."""

_ERRORS = (0.2, 0.4)
"""Between these relative errors, the root's statistics cease to count. A random sample has about 0.1, and one class 0.6."""

_RATE_FACTOR = 2.0
"""A measured rate may be off by this factor. An entry's may differ from its array's by the rate over this."""


def renewal_rates(train: Callable[[Model], Model], model: Model, trained: Model, names: Sequence[str]) -> Matrix:
    """Return the share of each named array that training replaces, such as 1 - 0.9^steps; 0 if it is no moving average."""
    shifts = {name: _SHIFT * float(max(model[name].abs().max(), trained[name].abs().max())) for name in names}
    probed = train({**model, **{name: model[name] + shift for name, shift in shifts.items()}})
    rates = []
    for name, shift in shifts.items():
        by_entry = 1 - (probed[name].double() - trained[name].double()) / shift
        rate = float(by_entry.median())
        is_uniform = bool(((by_entry - rate).abs() < rate / _RATE_FACTOR).all())
        is_average = is_uniform and 1 / _SHIFT < rate < _RATE_FACTOR
        rates.append(min(rate, 1.0) if is_average else 0.0)
    return np.array(rates)


def moved_statistics(rate: float, old: tuple[Tensor, Tensor], new: tuple[Tensor, Tensor]) -> Tensor:
    """Return an array of the new model, moved towards what the root measures, by at most what the step has changed.

    The nodes check the root on the old model (`_ERRORS`). ``old`` and ``new`` hold the array in the two models, before and
    after the root's training, which renews the share ``rate`` of it.
    """
    before = _measured_by_root(*old, rate)
    after = _measured_by_root(*new, rate)
    of_nodes = new[0].double()
    measured = _measured_by_nodes(old[0].double(), of_nodes, before, rate)
    error = float(before.dist(measured) / measured.norm())
    belief = float(np.interp(error, _ERRORS, (1, 0)))
    target = torch.stack([of_nodes, of_nodes + after - before, after]).median(dim=0).values
    moved = torch.lerp(of_nodes, target, belief).to(new[0].dtype)
    usable = moved.isfinite()
    if (of_nodes >= 0).all():  # it may be a variance
        usable &= moved > 0
    return torch.where(usable, moved, new[0])


def _measured_by_root(given: Tensor, trained: Tensor, rate: float) -> Tensor:
    """Return where the root's moving average is heading."""
    return torch.lerp(given.double(), trained.double(), 1 / rate)


def _measured_by_nodes(old: Tensor, new: Tensor, of_root: Tensor, rate: float) -> Tensor:
    """Return where the nodes' average is heading. Their rate is unknown, so take the one from ``rate`` / 2 that fits best."""
    change = new - old
    stretch = ((of_root - old) * change).sum() / change.square().sum()
    return old + stretch.nan_to_num(1).clamp(1, _RATE_FACTOR / rate) * change
