"""Every sample of a filter, and random vectors for them."""

from __future__ import annotations

import numpy as np

from flwr_robustcomp.filters import (
    Vectors,
)
from tests.support.parts.filters import SAMPLES
from tests.support.parts.vectors import known

ALL = [one for samples in SAMPLES.values() for one in samples]


def vectors(m: int, d: int, seed: int = 0) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal((m, d))


def of(x: np.ndarray) -> Vectors:
    return known(x)
