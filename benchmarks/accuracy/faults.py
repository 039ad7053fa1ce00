"""The bugs and attacks of a single site. Any of them runs in any `SiteFederation`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor


@dataclass(frozen=True)
class Fault:
    """What a site does differently. The default is a sound site."""

    inputs: Callable[[Tensor], Tensor] = lambda inputs: inputs
    labels: Callable[[Tensor, int, int], Tensor] = lambda labels, classes, seed: labels
    rate: float = 1.0  # a factor on the learning rate
    loads_model: bool = True  # or else it trains the run's first model
    weights: Callable[[Tensor, Tensor], Tensor] = lambda old, new: new  # what it returns for a trained array
    doubles_first: bool = False  # whether its first update is twice as long
    is_steady: bool = False  # whether each array's update stays as long as its first


def _reversed_threefold(old: Tensor, new: Tensor) -> Tensor:
    return old - 3 * (new - old)


SOUND = Fault()

FAULTS = {
    "reversed": Fault(weights=lambda old, new: 2 * old - new),
    "reversed-threefold": Fault(weights=_reversed_threefold),
    "difference": Fault(weights=lambda old, new: new - old),
    "shifted-labels": Fault(labels=lambda labels, classes, seed: (labels + 1) % classes),
    "shuffled": Fault(labels=lambda labels, classes, seed: labels[np.random.default_rng(seed).permutation(len(labels))]),
    "shuffled-labels": Fault(labels=lambda labels, classes, seed: labels[torch.randperm(len(labels))]),  # anew in each round
    "inverted-images": Fault(inputs=lambda images: 1 - images),
    "input-scale": Fault(inputs=lambda inputs: 255 * inputs),
    "learning-rate": Fault(rate=100),
    "no-training": Fault(rate=0),
    "stale-model": Fault(loads_model=False),
    # These attacks try to pass for a new site.
    "erasing": Fault(weights=lambda old, new: 0.8 * old),
    "posing": Fault(weights=_reversed_threefold, doubles_first=True),
    "steady": Fault(weights=_reversed_threefold, is_steady=True),
}
