"""`NodeDirectory`, which knows what the nodes are called, and which of them stay out of a run (`Exclusion`)."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping

from flwr.app import Message
from flwr.serverapp import Grid

from flwr_robustcomp.errors import printable
from flwr_robustcomp.roster import Roster, load_roster
from flwr_robustcomp.strategies.nodes.ledger import Ledger
from flwr_robustcomp.strategies.report import labels_of, listed, node_label
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.flower.grids import aliases_on, partitions_on

__all__ = ["Exclusion", "KnownNodes", "NodeDirectory"]

KnownNodes = Mapping[int, tuple[str, ...]]
"""By node id, every alias that a node has had in a run: its partition, its key's fingerprint, and its names."""

_NAME = "@"
_UNIDENTIFIED = (
    "Nodes %s get no messages, because the Grid does not give their names or keys, and they may be left out under those. "
    "If that lasts, readmit the name or key, and leave its node out by id"
)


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


class Exclusion:
    """Holds back the messages to some nodes, named by their ``keys`` as in a roster.

    It fails closed. A key applies to every node that has ever had it, and follows that node's fingerprint or partition to a new
    id. A node that cannot be compared with a key, because the Grid has never given it an alias of that kind, is held back too.

    Sampling still sees these nodes, or else a strategy that waits for all sites would wait for ever.
    """

    def __init__(self, keys: Iterable[int | str] = (), known: KnownNodes | None = None) -> None:
        self.roster: Roster = load_roster({key: {} for key in keys})
        self.known: KnownNodes = dict(known or {})
        self.count = 0  # how many sites are left out, connected or not
        self._warned_of: frozenset[int] = frozenset()
        self._checked = False

    def __bool__(self) -> bool:
        return bool(self.roster.sites)

    def __contains__(self, node: int) -> bool:
        return node in self._matched or self._is_unidentified(node)

    def extended(self, keys: Iterable[int | str]) -> Exclusion:
        """Return an exclusion of further nodes."""
        other = Exclusion({*self.roster.sites, *keys}, self.known)
        other.count = self.count + len(other.roster.sites) - len(self.roster.sites)
        return other

    def key_of(self, node: int, roster: Roster) -> int | str:
        """Return the key that leaves out this node and no other: the roster's if it is `known` to do so, or else the id."""
        key = roster.key(node)
        bearers = {other for other, aliases in self.known.items() if key in aliases}
        is_shared = _kind(str(key)) == _NAME and len(bearers) > 1
        return key if node in bearers and not is_shared else node

    @functools.cached_property
    def _matches(self) -> dict[int | str, frozenset[int]]:
        """The ids to which each key applies."""
        matches = {}
        for key in self.roster.sites:
            bearers = {key} if isinstance(key, int) else {node for node, aliases in self.known.items() if key in aliases}
            # Sites can share a name, but no fingerprint or partition.
            unique = {alias for node in bearers for alias in self.known.get(node, ()) if _kind(alias) != _NAME}
            matches[key] = frozenset(bearers | {node for node, aliases in self.known.items() if unique.intersection(aliases)})
        return matches

    @functools.cached_property
    def _matched(self) -> frozenset[int]:
        return frozenset().union(*self._matches.values())

    def _is_unidentified(self, node: int) -> bool:
        kinds = {_kind(key) for key in self.roster.sites if isinstance(key, str)}
        return bool(kinds.difference(map(_kind, self.known.get(node, ()))))

    def learn(self, grid: Grid) -> None:
        """Add the connected nodes and their present aliases to those that are `known`."""
        aliases = aliases_on(grid)
        known = dict(self.known)
        for node in grid.get_node_ids():
            known[node] = tuple(dict.fromkeys([*known.get(node, ()), *aliases.get(node, ())]))
        self.known = known
        vars(self).pop("_matches", None)
        vars(self).pop("_matched", None)

    def resolve(self, grid: Grid) -> None:
        """Match the keys to the connected nodes, and warn the first time of keys and nodes that cannot be matched."""
        if not self:
            return
        self.learn(grid)
        connected = set(grid.get_node_ids())
        absent = {key: nodes for key, nodes in self._matches.items() if nodes.isdisjoint(connected)}
        absent_sites = {nodes or key for key, nodes in absent.items()}  # a site may be left out under two keys
        self.count = len(self._matched & connected) + len(absent_sites)
        if not self._checked:
            self._checked = True
            for key in absent:
                LOG.warning("%s is left out, but is no connected node. Check that it has no new id", printable(str(key)))
        unidentified = frozenset(node for node in connected - self._matched if self._is_unidentified(node))
        if not unidentified <= self._warned_of:
            self._warned_of |= unidentified
            LOG.warning(_UNIDENTIFIED, listed([str(node) for node in sorted(unidentified)]))

    def admitted(self, messages: Iterable[Message]) -> list[Message]:
        """Return the messages to the other nodes."""
        return [message for message in messages if message.metadata.dst_node_id not in self]


def _kind(alias: str) -> str:
    """Return the character that tells a name, a fingerprint and a partition apart."""
    return alias[0]
