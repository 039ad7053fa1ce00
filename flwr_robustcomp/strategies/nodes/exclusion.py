"""`Exclusion`, the nodes that the operator has taken out of a run."""

from __future__ import annotations

from collections.abc import Iterable

from flwr.app import Message
from flwr.serverapp import Grid

from flwr_robustcomp.errors import printable
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.flower.identities import resolved_on
from flwr_robustcomp.roster import Roster, load_roster

__all__ = ["Exclusion"]


class Exclusion:
    """Holds back the messages to some nodes, named by their ``keys`` as in a roster.

    Sampling still sees these nodes, or else a strategy that waits for all sites would wait for ever.
    """

    def __init__(self, keys: Iterable[str] = ()) -> None:
        self.roster: Roster = load_roster({key: {} for key in keys})
        self._checked = False

    def __contains__(self, node: int) -> bool:
        return self.roster.key(node) in self.roster.sites

    def resolve(self, grid: Grid) -> None:
        """Match the keys to the connected nodes, and warn the first time of those that match none."""
        if not self.roster.sites:
            return
        self.roster = resolved_on(self.roster, grid)
        if not self._checked:
            self._checked = True
            for key in self.roster.sites.keys() - map(self.roster.key, grid.get_node_ids()):
                LOG.warning("%s is left out, but is no connected node. Check that it has no new id", printable(str(key)))

    def admitted(self, messages: Iterable[Message]) -> list[Message]:
        """Return the messages to the other nodes."""
        return [message for message in messages if message.metadata.dst_node_id not in self]
