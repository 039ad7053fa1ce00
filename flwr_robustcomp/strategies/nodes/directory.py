"""`NodeDirectory`, which knows what the nodes are called, and which of them stay out of a run (`Exclusion`)."""

from __future__ import annotations

import functools
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from flwr.app import Message
from flwr.serverapp import Grid

from flwr_robustcomp.construction import replaced
from flwr_robustcomp.defence.log import listed, node_label
from flwr_robustcomp.roster import Roster, load_roster
from flwr_robustcomp.strategies.nodes.ledger import Ledger
from flwr_robustcomp.strategies.nodes.sites import KnownSites
from flwr_robustcomp.strategies.report import labels_of
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.flower.grids import aliases_on, is_simulated, partitions_on, resolved_on

__all__ = ["Exclusion", "NodeDirectory"]

_UNIDENTIFIED = (
    "Nodes %s get no messages, because the Grid does not give their names or keys, and they may be left out under those. "
    "If that lasts, readmit the name or key, and leave its node out by id"
)


class NodeDirectory:
    """The ``roster``, a simulation's ``partitions``, the ``ledger`` of rejections, and a rollback's ``exclusion``."""

    def __init__(self, ledger: Ledger) -> None:
        self.ledger = ledger
        self.roster: Roster | None = None  # by node id; None for a strategy that takes none
        self.partitions: Mapping[int, int] = {}  # by node id
        self.begin(Exclusion())

    def begin(self, exclusion: Exclusion) -> None:
        """Begin or resume a run with what a checkpoint knows of its sites. The state may have any of their ids."""
        self.exclusion = exclusion
        self._recognised: set[int] = set()
        self._news: dict[int, int] = {}  # the result of `recognise`, until a report has it
        self._label_nodes()

    @property
    def names(self) -> Mapping[int, str]:
        """The roster's names, by node id. A node that is offline keeps its last one."""
        return self.exclusion.sites.names

    @property
    def known(self) -> Roster:
        """The roster, or for a strategy that takes none, one that only knows the partitions."""
        return self.roster or Roster().resolved(self.partitions)

    @property
    def labels(self) -> Mapping[int, str]:
        """How the log names the nodes, by id."""
        return self.ledger.names

    @property
    def left_out(self) -> int:
        """How many sites a rollback leaves out."""
        return self.exclusion.count

    def admitted(self, messages: Iterable[Message]) -> list[Message]:
        """Return the messages to the nodes that are not left out."""
        return self.exclusion.admitted(messages)

    def look_up(self, grid: Grid) -> None:
        """Find the partitions and the excluded nodes among those that are connected now."""
        self.partitions = dict(partitions_on(grid) or {})
        self.exclusion.resolve(grid)
        self._label_nodes()

    def recognise(self, grid: Grid, sampled: Collection[int]) -> dict[int, int]:
        """Return the new id of each connected site that has had others, by each of those. No site is returned twice."""
        if not isinstance(grid, Grid) or is_simulated(grid) or self._recognised.issuperset(sampled):
            return {}
        connected = self.exclusion.learn(grid)
        sites = self.exclusion.sites
        new_ids = {former: node for former, node in sites.new_ids(connected).items() if node not in self._recognised}
        self._recognised = self._recognised.difference(new_ids).union(node for node in connected if sites.aliases[node])
        self._news |= new_ids
        if new_ids:
            labels = [sites.label(node) for node in dict.fromkeys(new_ids.values())]
            LOG.info("These sites have had other ids, and keep their standing: %s", listed(labels))
        return new_ids

    def take_news(self) -> dict[int, int]:
        """Return what `recognise` has returned since the last call."""
        news, self._news = self._news, {}
        return news

    def set_roster(self, roster: Roster, grid: Grid) -> Roster:
        """Match a roster to the nodes, let the log name them by it, and return it.

        An entry under a site's key also applies while the site is offline, and one under an id also to the site's other ids.
        """
        roster = resolved_on(roster, grid)
        sites = self.exclusion.sites
        if roster.sites:
            keys = ((node, key) for node in sites.aliases for key in (*sites.ids_of(node), sites.key_of(node)))
            roster = replaced(roster, keys={node: key for node, key in keys if key in roster.sites} | dict(roster.keys or {}))
        self.roster = roster
        if not roster.names.items() <= sites.names.items():
            self.exclusion.sites = replace(sites, names={**sites.names, **roster.names})
        self._label_nodes()
        return roster

    def label(self, node: int) -> str:
        """Return a node's name in the log."""
        return node_label(node, self.ledger.names)

    def abstains(self, node: int) -> bool:
        """Whether the roster lists a node with zero examples."""
        return self.roster is not None and self.roster[node].examples == 0

    def _label_nodes(self) -> None:
        self.ledger.names = labels_of(self.names, self.partitions)


class Exclusion:
    """Holds back the messages to some of the known ``sites``, named by their ``keys`` as in a roster.

    It fails closed. A key applies to every node that has ever had it, and follows that node's fingerprint or partition to a new
    id. A node that cannot be compared with a key, because the Grid has never given it an alias of that kind, is held back too.

    Sampling still sees these nodes, or else a strategy that waits for all sites would wait for ever.
    """

    def __init__(self, keys: Iterable[int | str] = (), sites: KnownSites | None = None) -> None:
        self.keys = tuple(load_roster({key: {} for key in keys}).sites)
        self.sites = sites or KnownSites()
        self.count = 0  # how many sites are left out, connected or not
        self._warned_of: frozenset[int] = frozenset()
        self._checked = False

    def __bool__(self) -> bool:
        return bool(self.keys)

    def __contains__(self, node: int) -> bool:
        return node in self._matched or self._is_unidentified(node)

    @property
    def labels(self) -> tuple[str, ...]:
        """The names of the sites that are left out, or else their keys."""
        return tuple(sorted({self.sites.label(key) for key in self.keys}))

    def extended(self, keys: Iterable[int | str]) -> Exclusion:
        """Return an exclusion of further nodes."""
        other = Exclusion({*self.keys, *keys}, self.sites)
        other.count = self.count + len(other.keys) - len(self.keys)
        return other

    @functools.cached_property
    def _matched(self) -> frozenset[int]:
        return frozenset().union(*map(self.sites.matching, self.keys))

    def _is_unidentified(self, node: int) -> bool:
        kinds = {_kind(key) for key in self.keys if isinstance(key, str)}
        return bool(kinds.difference(map(_kind, self.sites.aliases.get(node, ()))))

    def learn(self, grid: Grid) -> set[int]:
        """Add the connected nodes and their present aliases to the known sites, and return their ids."""
        connected = list(grid.get_node_ids())
        self.sites = self.sites.joined_by(connected, aliases_on(grid))
        vars(self).pop("_matched", None)
        return set(connected)

    def resolve(self, grid: Grid) -> None:
        """Match the keys to the connected nodes, and warn the first time of keys and nodes that cannot be matched."""
        if not self:
            return
        connected = self.learn(grid)
        absent = {key: nodes for key in self.keys if (nodes := self.sites.matching(key)).isdisjoint(connected)}
        absent_sites = {nodes or key for key, nodes in absent.items()}  # a site may be left out under two keys
        self.count = len(self._matched & connected) + len(absent_sites)
        if not self._checked:
            self._checked = True
            for key in absent:
                LOG.warning("%s is left out, but is no connected node. Check that it has no new key", self.sites.label(key))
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
