"""`Privacy`: all that a `Server` does differently for a wrapper of differential privacy. A round decides it once."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

from flwr.app import ArrayRecord

from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.strategies.flower.private import (
    calibrated,
    check_buffers,
    check_model,
    enclosing_wrapper,
    is_clipped,
    wrapper_in,
)
from flwr_robustcomp.strategies.hosting import StrategyAdapter
from flwr_robustcomp.wire.privacy import Spent


class Privacy:
    """The default, where the app's strategy adds no noise."""

    def calibrating(self, asked: int, trim: int | float) -> AbstractContextManager[None]:
        """Return the context in which the app's strategy combines the updates of so many nodes."""
        return nullcontext()

    def spent(self, nodes: Collection[int]) -> dict[int, Spent]:
        """Return the privacy that each node has spent on the server so far."""
        return {}


@dataclass(frozen=True)
class _Noise(Privacy):
    """The app's strategy holds one of Flower's wrappers, which adds noise to the mean."""

    wrapper: Any
    has_own_code: bool

    def calibrating(self, asked: int, trim: int | float) -> AbstractContextManager[None]:
        asked = max(asked, 1)  # unlike the number of valid replies, this depends on no node's data
        trimmed = min(trim_of(trim, asked), (asked - 1) // 2) if is_clipped(self.wrapper) else 0
        return calibrated(self.wrapper, has_own_code=self.has_own_code, counted=1 - trimmed / asked)

    def spent(self, nodes: Collection[int]) -> dict[int, Spent]:
        accountant = getattr(self.wrapper, "accountant", None)
        if accountant is None:
            return {}
        spent = accountant.get_privacy_spent()
        return dict.fromkeys(nodes, Spent(spent.epsilon, spent.delta, accountant.config.neighboring_relation.value))


def privacy_of(adapter: StrategyAdapter | None, model: ArrayRecord, packing: Packing) -> Privacy:
    """Decide a round's privacy. Refuse a model that a wrapper, inside or around the strategy, would not protect whole."""
    outer = enclosing_wrapper()
    if outer is not None:
        check_model(outer, model)
        check_buffers(outer, model, packing)
    if adapter is None or not adapter.private:
        return Privacy()
    inner = wrapper_in(adapter.strategy)
    check_model(inner, model)
    return _Noise(inner, adapter.has_own_code)
