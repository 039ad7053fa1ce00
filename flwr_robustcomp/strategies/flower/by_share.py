"""Flower's rules that need a count of attackers, for an app that gives none. They expect a share of each round's replies."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from flwr.app import ArrayRecord, Message, MetricRecord
from flwr.serverapp import strategy as flower

from flwr_robustcomp.filters.base import trim_of

__all__ = ["BY_SHARE", "SHARE"]

SHARE = 0.2
"""The share of Byzantine nodes that an app's rule expects, unless it is told another."""

Aggregated = tuple[ArrayRecord | None, MetricRecord | None]


def _attackers(replies: int) -> int:
    return min(trim_of(SHARE, replies), max(0, (replies - 1) // 2))


class Krum(flower.Krum):
    """Flower's Krum."""

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Aggregated:
        """Count the attackers, and aggregate."""
        replies = list(replies)
        self.num_malicious_nodes = _attackers(len(replies))
        return super().aggregate_train(server_round, replies)


class MultiKrum(flower.MultiKrum):
    """Flower's MultiKrum. Without ``num_nodes_to_select``, it averages as many updates as it expects honest nodes."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._selects_the_honest = "num_nodes_to_select" not in options

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Aggregated:
        """Count the attackers, and aggregate."""
        replies = list(replies)
        self.num_malicious_nodes = _attackers(len(replies))
        if self._selects_the_honest:
            self.num_nodes_to_select = len(replies) - self.num_malicious_nodes
        return super().aggregate_train(server_round, replies)


class Bulyan(flower.Bulyan):
    """Flower's Bulyan. It needs 4 f + 3 replies for f attackers, so it expects no more than these allow, but at least one."""

    def __init__(self, **options: Any) -> None:
        super().__init__(num_malicious_nodes=1, **options)

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Aggregated:
        """Count the attackers, and aggregate."""
        replies = list(replies)
        self.num_malicious_nodes = max(1, min(_attackers(len(replies)), (len(replies) - 3) // 4))
        try:
            return super().aggregate_train(server_round, replies)
        finally:
            self.num_malicious_nodes = 1  # or the next round would need as many nodes


BY_SHARE: dict[str, type[flower.FedAvg]] = {"bulyan": Bulyan, "krum": Krum, "multi-krum": MultiKrum}
"""These classes by their names in a run config."""
