"""Flower's rules that need a count of attackers, for an app that gives none. They expect a share of each round's replies."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from flwr.app import ArrayRecord, Message, MetricRecord
from flwr.serverapp.strategy import Bulyan, FedAvg

from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.strategies.flower.builtin import FLOWER_STRATEGIES

__all__ = ["BY_SHARE", "SHARE"]

SHARE = 0.2
"""The share of Byzantine nodes that an app's rule expects, unless it is told another."""


class _ByShare(FedAvg):
    """A base that counts the attackers anew in each round. Between rounds it expects one, which sets the fewest nodes."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.num_malicious_nodes = 1

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Aggregate as Flower does, against as many attackers as the share and the replies allow."""
        replies = list(replies)
        most = max(1, (len(replies) - 3) // 4) if isinstance(self, Bulyan) else max(0, len(replies) - 1) // 2
        self.num_malicious_nodes = min(trim_of(SHARE, len(replies)), most)
        self._select(len(replies) - self.num_malicious_nodes)
        try:
            return super().aggregate_train(server_round, replies)
        finally:
            self.num_malicious_nodes = 1

    def _select(self, honest: int) -> None:
        """Take note of the number of honest replies."""


class _SelectingTheHonest(_ByShare):
    """A base for MultiKrum. Without ``num_nodes_to_select``, it averages as many updates as it expects honest ones."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._has_own_number = "num_nodes_to_select" in options

    def _select(self, honest: int) -> None:
        if not self._has_own_number:
            self.num_nodes_to_select = honest


BY_SHARE: dict[str, type[FedAvg]] = {
    # Logs and checkpoints know a rule by the name of Flower's class.
    name: type(FLOWER_STRATEGIES[name].__name__, (base, FLOWER_STRATEGIES[name]), {"__module__": __name__})
    for name, base in (("bulyan", _ByShare), ("krum", _ByShare), ("multi-krum", _SelectingTheHonest))
}
"""These rules by their names in a run config."""
