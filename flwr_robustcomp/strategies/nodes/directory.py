"""The nodes' names and exclusions, and the sites whose state follows them to a new id.

Moves saved state from the former ids of sites to their new ones. Flower draws an id from 64 random bits, so a number that
equals one is that id. No part of the state, not even a user's stage, has to say where it keeps its ids.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Message, RecordDict
from flwr.serverapp import Grid

from flwr_robustcomp._internal.node_ids import Replace, with_ids
from flwr_robustcomp.construction import replaced
from flwr_robustcomp.defence.measurements import listed, node_label
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.roster import Roster, load_roster, node_key
from flwr_robustcomp.strategies.nodes.ledger import Ledger
from flwr_robustcomp.strategies.report import labels_of
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.flower.grids import aliases_on, is_simulated, partitions_on, resolved_on

_ACCOUNT = "@"
_MOST_LISTED = 50


@dataclass(frozen=True)
class KnownSites:
    """The nodes that a run has had, by id, in the order in which they came.

    ``aliases`` has all that a node has had: its partition, its key's fingerprint, and its ``@account/name``. Sites can share
    the last, but no fingerprint or partition. ``names`` are those of the roster.
    """

    aliases: Mapping[int, tuple[str, ...]] = field(default_factory=dict)
    names: Mapping[int, str] = field(default_factory=dict)

    def joined_by(self, nodes: Collection[int], aliases: Mapping[int, Sequence[str]]) -> KnownSites:
        """Return the sites with these nodes and their present aliases; the same object if it has them all."""
        joined = {node: tuple(dict.fromkeys([*self.aliases.get(node, ()), *aliases.get(node, ())])) for node in nodes}
        if joined.items() <= self.aliases.items():
            return self
        return KnownSites({**self.aliases, **joined}, self.names)

    @functools.cached_property
    def _bearers(self) -> dict[str, list[int]]:
        bearers = defaultdict(list)
        for node, aliases in self.aliases.items():
            for alias in aliases:
                bearers[alias].append(node)
        return dict(bearers)

    def key_of(self, node: int) -> int | str:
        """Return the fingerprint or partition that stands for a node's site; its id if it has neither."""
        return next((alias for alias in self.aliases.get(node, ()) if not alias.startswith(_ACCOUNT)), node)

    def ids_of(self, node: int) -> list[int]:
        """Return all ids that a node's site has had, in order."""
        key = self.key_of(node)
        return self._bearers[key] if isinstance(key, str) else [node]

    def matching(self, key: int | str) -> frozenset[int]:
        """Return all ids of the sites that have ever had a key."""
        bearers = [key] if isinstance(key, int) else self._bearers.get(key, [])
        return frozenset(node for bearer in bearers for node in self.ids_of(bearer))

    def new_ids(self, connected: Collection[int]) -> dict[int, int]:
        """Return the ``connected`` id of each site that has had others, by each of those."""
        return {former: node for node in connected for former in self.ids_of(node) if former not in connected}

    def label(self, key: int | str) -> str:
        """Return the roster's name of the sites that have a key, or else the key."""
        names = {self.names[node] for node in self.matching(key) if node in self.names}
        return printable(" and ".join(sorted(names)) or str(key))

    def word_for(self, node: int) -> str:
        """Return what a command calls a node's site: its name if that finds no other, or else its partition or id."""
        name = self.names.get(node, "")
        if name.isprintable() and not _is_key(name) and self._keys_named(name) == [self.key_of(node)]:
            return name
        key = self.key_of(node)
        return str(node if str(key).startswith("SHA256:") else key)

    def find(self, word: int | str, field: str) -> int | str:
        """Return the key that a user's word stands for; `ConfigurationError` about ``field`` if no site, or several, has it.

        The word is a key of a roster, or a name in it. If no node is known yet, any key passes.
        """
        if _is_key(word):
            key = node_key(word)
            if not self.aliases or key in self.aliases or key in self._bearers:
                return key
        keys = self._keys_named(str(word))
        if len(keys) > 1:
            ids = ", ".join(str(max(self.matching(key), key=list(self.aliases).index)) for key in keys)
            raise ConfigurationError(f"{field} must name one site, got {word!r}, the name of the nodes {ids}: give an id")
        if not keys and not self.aliases:
            return node_key(word, field)
        if not keys:
            sites = [" = ".join(map(printable, self._words(node))) for node in sorted(self.aliases)]
            raise ConfigurationError(f"{field} must be a node of this run ({listed(sites, _MOST_LISTED)}), got {str(word)!r}")
        return keys[0]

    def _keys_named(self, name: str) -> list[int | str]:
        return list(dict.fromkeys(self.key_of(node) for node, its_name in self.names.items() if its_name == name))

    def _words(self, node: int) -> list[str]:
        return [*filter(None, [self.names.get(node)]), str(node), *self.aliases[node]]


def _is_key(word: int | str) -> bool:
    try:
        node_key(word)
    except ConfigurationError:
        return False
    return True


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


def renumbered(state: RecordDict, new_ids: Mapping[int, int]) -> RecordDict:
    """Return the ``state`` with each former id replaced. ``new_ids`` has a site's former ids in the order in which it had them.

    A record that already knows a site under its new id keeps that entry. Otherwise the entry of the latest former id moves.
    """
    return RecordDict({name: _renumbered(record, new_ids) for name, record in state.items()})


def _renumbered(record: Any, new_ids: Mapping[int, int]) -> Any:
    found: set[int] = set()

    def note(node: int) -> int:
        found.add(node)
        return node

    _with_ids(record, note)
    latest = {new: former for former, new in new_ids.items() if former in found and new not in found}
    moved = {former: new for new, former in latest.items()}
    return _with_ids(record, lambda node: moved.get(node, node)) if moved else record


def _with_ids(record: Any, replace: Replace) -> Any:
    if isinstance(record, ArrayRecord):
        return ArrayRecord({with_ids(name, replace): _array_with_ids(array, replace) for name, array in record.items()})
    return type(record)(with_ids(dict(record), replace))


def _array_with_ids(array: Array, replace: Replace) -> Array:
    """Replace the ids in an array of uint64, or in one with the eight bytes of an id in each row."""
    if array.dtype != "uint64" and (array.dtype, tuple(array.shape[1:])) != ("uint8", (8,)):
        return array
    stored = array.numpy()
    ids = stored.reshape(-1).view("<u8").tolist()
    return Array(np.array(with_ids(ids, replace), "<u8").view(stored.dtype).reshape(stored.shape))
