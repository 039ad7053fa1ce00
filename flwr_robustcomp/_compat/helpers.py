"""Functions of version 0.1.0 that the package no longer uses, kept for code that imports them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from flwr.app import RecordDict
from flwr.serverapp.strategy import Strategy
from torch import Tensor

from flwr_robustcomp.clients.mods.compression import RESIDUAL
from flwr_robustcomp.clients.mods.momentum import MOMENTUM
from flwr_robustcomp.compressors import Choice, Compressor
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import check_trim
from flwr_robustcomp.filters.base import trim_of as trim_count
from flwr_robustcomp.packing import Granularity, Packing, build_compressor
from flwr_robustcomp.strategies.flower.stateful import stateful
from flwr_robustcomp.strategies.replies.sort_norm import combine_norms

__all__ = [
    "MOMENTUM_RECORD",
    "RESIDUAL_RECORD",
    "Selection",
    "check_granularity",
    "check_trim",
    "combine_norms",
    "keep_smallest",
    "load_momentum",
    "make_compressor",
    "state_of",
    "store_residual",
    "trim_count",
]

MOMENTUM_RECORD = "robustcomp.momentum"
RESIDUAL_RECORD = "robustcomp.residual"


def load_momentum(state: RecordDict, like: Tensor) -> Tensor | None:
    """Return the momentum stored in a node's state if its size and dtype match ``like``; otherwise None."""
    return MOMENTUM.load(state, like.numel(), like.dtype)


def store_residual(state: RecordDict, residual: Tensor) -> None:
    """Store the error-feedback residual in a node's state."""
    state[RESIDUAL_RECORD] = RESIDUAL.kept(residual)


def state_of(strategy: Strategy) -> RecordDict:
    """Return a strategy's state for a checkpoint."""
    return stateful(strategy).state()


def check_granularity(value: Granularity, compressor: Compressor) -> None:
    """Raise unless the compressor supports this granularity: the whole model as one vector, or each array separately."""
    Packing(compressor, value)


def make_compressor(scenario: Any) -> Compressor | Choice:
    """Build a scenario's compressor."""
    return build_compressor("compressor", scenario.compressor)


@dataclass(frozen=True)
class Selection:
    """The indices of kept and trimmed updates, and the largest kept norm."""

    kept: tuple[int, ...]
    trimmed: tuple[int, ...]
    threshold: float


def keep_smallest(norms: Sequence[float], trim: int) -> Selection:
    """Select all updates except the ``trim`` with the largest norms; ties keep the lower index."""
    require(0 <= 2 * trim < len(norms), "trim", trim, f"below half of the {len(norms)} replies")
    order, count = sorted(range(len(norms)), key=norms.__getitem__), len(norms) - trim
    return Selection(tuple(sorted(order[:count])), tuple(sorted(order[count:])), norms[order[count - 1]])
