"""`NodeDirectory`, which knows what the nodes are called, and which of them stay out of a run."""

from __future__ import annotations

from collections.abc import Mapping

from flwr.serverapp import Grid

from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.nodes.exclusion import Exclusion
from flwr_robustcomp.strategies.nodes.ledger import Ledger
from flwr_robustcomp.strategies.report import labels_of, node_label
from flwr_robustcomp.wire.flower.grids import partitions_on

__all__ = ["NodeDirectory"]


class NodeDirectory:
    """The ``roster``, a simulation's ``partitions``, the ``ledger`` of rejections, and a rollback's ``exclusion``."""

    def __init__(self, ledger: Ledger) -> None:
        self.ledger = ledger
        self.exclusion = Exclusion()
        self.roster: Roster | None = None  # by node id; None for a strategy that takes none
        self.partitions: Mapping[int, int] = {}  # by node id

    @property
    def names(self) -> Mapping[int, str]:
        """The roster's names, by node id."""
        return {} if self.roster is None else self.roster.names

    @property
    def known(self) -> Roster:
        """The roster, or for a strategy that takes none, one that only knows the partitions."""
        return self.roster or Roster().resolved(self.partitions)

    def look_up(self, grid: Grid) -> None:
        """Find the partitions and the excluded nodes among those that are connected now."""
        self.partitions = dict(partitions_on(grid) or {})
        self.exclusion.resolve(grid)
        self._label_nodes()

    def set_roster(self, roster: Roster) -> None:
        """Let the log name the nodes by this roster."""
        self.roster = roster
        self._label_nodes()

    def label(self, node: int) -> str:
        """Return a node's name in the log."""
        return node_label(node, self.ledger.names)

    def abstains(self, node: int) -> bool:
        """Whether the roster lists a node with zero examples."""
        return self.roster is not None and self.roster[node].examples == 0

    def _label_nodes(self) -> None:
        self.ledger.names = labels_of(self.names, self.partitions)
