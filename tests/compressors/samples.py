"""The configurations of every registered compressor in one list, and the vectors they are tried on."""

from __future__ import annotations

import numpy as np
import torch
from hypothesis import strategies as st
from hypothesis.extra import numpy as npst
from torch import Tensor

from flwr_robustcomp.compressors.payload import DTYPES
from tests.support.parts.compressors import SAMPLES

ALL = [compressor for samples in SAMPLES.values() for compressor in samples]

SOME = [q for q in ALL if q is SAMPLES[q.name][0] or q is SAMPLES[q.name][-1]]
"""Up to two configurations of each, for tests of shared code and of the layers above the compressors."""

PACKINGS = [
    (q, granularity) for q in SOME for granularity in ("model", "array") if granularity == "array" or not q.wants_matrices
]
DTYPE_LIST = list(DTYPES.values())

SUMMED_UNROUNDED = ("drive", "eden", "low-rank", "non-zeros", "rotated-quantizer", "spherical-net")
"""Compressors whose payloads are added before each is rounded to the model's dtype."""


def rng(seed: int = 0) -> np.random.Generator:
    return np.random.default_rng(seed)


def gaussian(d: int, dtype: torch.dtype = torch.float32, seed: int = 0) -> Tensor:
    return torch.from_numpy(rng(seed).standard_normal(d)).to(dtype)


def vectors(max_size: int = 40) -> st.SearchStrategy[Tensor]:
    """Finite vectors of any dtype, moderate in size so that float16 holds their norms."""
    elements = st.floats(-100, 100, width=16)
    arrays = npst.arrays(np.float64, st.integers(1, max_size), elements=elements)
    return st.builds(lambda a, t: torch.from_numpy(a.copy()).to(t), arrays, st.sampled_from(DTYPE_LIST))


def tolerance(dtype: torch.dtype) -> float:
    return 4 * torch.finfo(dtype).eps
