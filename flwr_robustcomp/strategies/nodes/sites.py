"""`KnownSites`, which tells the sites of a run apart. A site is its key or partition, whatever ids it has had."""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from flwr_robustcomp.defence.log import listed
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.roster import node_key

__all__ = ["KnownSites"]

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
