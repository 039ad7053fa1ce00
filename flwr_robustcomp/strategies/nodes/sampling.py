"""Sampling: a Grid without the nodes that are left out for a while, and what nodes are told of their share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from flwr.app import ConfigRecord, Message
from flwr.serverapp import Grid

from flwr_robustcomp.packing import RARELY_SAMPLED
from flwr_robustcomp.strategies.streaming.passing_grid import PassingGrid

__all__ = ["SamplingView", "mark_rare_sampling"]

_RARE = 0.25
"""The largest share of sampled nodes at which a residual waits too long to be of use."""


def mark_rare_sampling(messages: Sequence[Message], nodes: int, config_key: str) -> None:
    """Say in the config of a round's messages whether they go to few of all nodes; in place, as Flower sets the round."""
    for message in messages:
        if isinstance(config := message.content.get(config_key), ConfigRecord):
            config.pop(RARELY_SAMPLED, None)
            if len(messages) <= _RARE * nodes:
                config[RARELY_SAMPLED] = True


class SamplingView(PassingGrid):
    """Any Grid with fewer node ids; all else is the Grid's own.

    Parameters
    ----------
    grid : Grid
        The Grid.
    available : callable
        Node ids of the Grid to those that may be sampled; asked anew each time, for nodes come and go.
    """

    def __init__(self, grid: Grid, available: Callable[[Iterable[int]], Iterable[int]]) -> None:
        super().__init__(grid)
        self._available = available

    def get_node_ids(self) -> Iterable[int]:
        """Return the node ids that may be sampled."""
        return self._available(self._grid.get_node_ids())
