"""Per-node downlink state: the replica that a node holds, and when one that holds none gets one."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Annotated, Self

from flwr.app import ArrayRecord, ConfigRecord, RecordDict
from pydantic import Field, model_validator

from flwr_robustcomp.downlink import Form, cheapest
from flwr_robustcomp.downlink.records import NOTHING, Held, Version, arrays_digest
from flwr_robustcomp.downlink.typed_record import TypedRecord
from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.downlink.contents import Contents

__all__ = ["Debts", "Nodes"]

_NODES = "robustcomp.downlink.nodes"
"""Name of the record in a checkpoint."""


_TRIALS = 2
"""How often a node is sent a packed model again that has answered one with an error, and the dense one, too."""


class Nodes:
    """An integer a node, and for each kind of message the nodes that unpack it and those that do not.

    Attributes
    ----------
    model : str
        Digest of the model that the replica was last brought towards: a model moves the replica once.
    """

    def __init__(self) -> None:
        self.model = ""
        self._last: ArrayRecord | None = None
        self._versions: dict[int, int] = {}
        self._read: dict[str, set[int]] = {}
        self._blind: dict[str, set[int]] = {}
        self._taken: Counter[tuple[str, int]] = Counter()
        self._losses: Counter[int] = Counter()
        self._pauses: Counter[int] = Counter()

    def moves(self, arrays: ArrayRecord) -> bool:
        """Whether this is another model than the last one; it is the last one from now on."""
        if arrays is self._last:
            return False
        before, self._last, self.model = self.model, arrays, arrays_digest(arrays)
        return before != self.model

    def version(self, node: int) -> int:
        """Return the version that a node said it holds; 0 for none."""
        return self._versions.get(node, 0)

    def reads(self, node: int, kind: str) -> bool:
        """Whether a node is known to unpack messages of a kind."""
        return node in self._read.get(kind, ())

    def is_blind(self, node: int, kind: str) -> bool:
        """Whether a node is known not to unpack messages of a kind."""
        return node in self._blind.get(kind, ())

    def says(self, node: int, kind: str, version: int) -> None:
        """Take down what a node said in its reply to a message of a kind."""
        self._versions[node] = version
        self._read.setdefault(kind, set()).add(node)

    @property
    def versions(self) -> set[int]:
        """The versions that nodes said they hold."""
        return set(self._versions.values())

    def keeps(self, node: int, kind: str, version: int) -> None:
        """Take down that a node has kept the dense model of a message of a kind."""
        self.says(node, f"{kind}.dense", version)

    def built_on_replica(self, node: int, *, could: bool) -> None:
        """Take down whether a node could read changes. One that keeps losing its replica is tried ever more rarely."""
        self._pauses[node] = 0 if could else 4 ** self._losses[node] - 1
        self._losses[node] = 0 if could else self._losses[node] + 1

    def losses(self, node: int) -> int:
        """Return how many times in a row a node could not read changes."""
        return self._losses[node]

    def takes_changes(self, node: int, kind: str) -> bool:
        """Whether the negotiated downlink may pack a node's next message of a kind; to be asked once for each."""
        self._pauses[node] -= 1
        return self._pauses[node] < 0 and self.reads(node, f"{kind}.dense")

    def lose_versions(self) -> None:
        """Forget which version each node holds: they are of another replica."""
        self._versions.clear()

    def blind(self, node: int, kind: str) -> None:
        """Take down that a node's app does not unpack messages of a kind."""
        self._blind.setdefault(kind, set()).add(node)
        self._taken[kind, node] += 1

    def errs_anyway(self, node: int, kind: str) -> None:
        """Take down that a node fails with a dense model, too: its first error said nothing of its app. Believed twice."""
        if self._taken[kind, node] <= _TRIALS:
            self._blind[kind].discard(node)

    def state(self) -> dict[str, ConfigRecord]:
        """Return what a checkpoint keeps."""
        said = _Said(
            model=self.model,
            nodes=tuple(self._versions),
            versions=tuple(self._versions.values()),
            seen=_pairs(self._read),
            blind=_pairs(self._blind),
        )
        return {_NODES: said.record()}

    @classmethod
    def restored(cls, state: RecordDict) -> Self:
        """Return what `state` left; nothing known where a checkpoint has none of it.

        Raises
        ------
        ConfigurationError
            For a record that it did not leave.
        """
        restored = cls()
        if (said := _Said.in_checkpoint(state, _NODES)) is None:
            return restored
        restored.model = said.model
        restored._versions = dict(zip(said.nodes, said.versions, strict=True))
        for pairs, kinds in ((said.seen, restored._read), (said.blind, restored._blind)):
            for kind, node in (pair.rpartition(" ")[::2] for pair in pairs):
                kinds.setdefault(kind, set()).add(int(node))
        return restored


_Pair = Annotated[str, Field(pattern=r"^\S+ -?[0-9]{1,20}$")]


class _Said(TypedRecord):
    """What a checkpoint keeps; a kind of message and a node stand in one text."""

    model: str
    nodes: Annotated[tuple[int, ...], Field(strict=False)]
    versions: Annotated[tuple[Version, ...], Field(strict=False)]
    seen: Annotated[tuple[_Pair, ...], Field(strict=False)]
    blind: Annotated[tuple[_Pair, ...], Field(strict=False)]

    @model_validator(mode="after")
    def _fit(self) -> Self:
        require(len(self.nodes) == len(self.versions), "versions", len(self.versions), f"{len(self.nodes)} of them")
        return self


def _pairs(kinds: Mapping[str, Collection[int]]) -> tuple[str, ...]:
    return tuple(f"{kind} {node}" for kind, nodes in kinds.items() for node in sorted(nodes))


_DEBTS = "robustcomp.downlink.debts"
"""Name of the record in a checkpoint."""

_UNUSED = 3
"""Prices that are taken off the debt of a node that bought a replica, until it holds that."""


class Debts:
    """What whole models cost each node more than the changes would have, had it held the replica: two integers a node.

    Notes
    -----
    The cheapest form of one message is not the cheapest of all: a node that missed too many changes gets the quantised model,
    keeps nothing of it, and would get it for ever. A dense replica costs more once, and changes from then on. Whether the node
    will be asked often enough is not known, so it rents until the rents are the price, and then buys: at most twice what the
    best choice in hindsight costs, and one whole model more (ski rental). The debt of a node does not grow that is asked so
    rarely that the changes in
    between are as large as the model: it never gets a replica. A node that buys one and then does not hold it, a Byzantine
    client, waits four times as long for the next.
    """

    def __init__(self) -> None:
        self._asked: dict[int, int] = {}
        self._owed: dict[int, int] = {}

    def form(self, node: int, base: Held, contents: Contents) -> Form:
        """Return the cheapest form for a node that holds a version; the dense replica, though, once it has paid for it."""
        sizes = contents.sizes(base)
        form, ring = cheapest(sizes), contents.ring
        if ring is None:
            return form
        before = ring.at(self.asked(node, ring.replica.version))
        if form is Form.REPLICA:
            self.holds(node)
            return form
        paid = sizes[form] or 0
        changes = None if before == NOTHING else contents.sizes(before)[Form.REPLICA]
        keeps = self.owe(node, 0 if changes is None else paid - changes, ring.replica.size - paid)
        return Form.DENSE if keeps else form

    def asked(self, node: int, version: int) -> int:
        """Take down the version at which a node is sent something; return that of the time before, 0 for none."""
        before, self._asked[node] = self._asked.get(node, 0), version
        return before

    def owe(self, node: int, extra: int, price: int) -> bool:
        """Add what this whole model costs more than changes; whether all of it is the price, which is then paid."""
        owed = self._owed.get(node, 0) + max(extra, 0)
        buys = owed >= price
        self._owed[node] = -_UNUSED * price if buys else owed
        return buys

    def holds(self, node: int) -> None:
        """Take down that a node holds the replica: it owes nothing."""
        self._owed.pop(node, None)

    def state(self) -> dict[str, ConfigRecord]:
        """Return what a checkpoint keeps."""
        owed = tuple(self._owed.get(node, 0) for node in self._asked)
        return {_DEBTS: _Kept(nodes=tuple(self._asked), versions=tuple(self._asked.values()), owed=owed).record()}

    @classmethod
    def restored(cls, state: RecordDict) -> Self:
        """Return what `state` left; no debts where a checkpoint has none of it.

        Raises
        ------
        ConfigurationError
            For a record that it did not leave.
        """
        restored = cls()
        if (kept := _Kept.in_checkpoint(state, _DEBTS)) is None:
            return restored
        restored._asked = dict(zip(kept.nodes, kept.versions, strict=True))
        restored._owed = {node: owed for node, owed in zip(kept.nodes, kept.owed, strict=True) if owed}
        return restored


class _Kept(TypedRecord):
    nodes: Annotated[tuple[int, ...], Field(strict=False)]
    versions: Annotated[tuple[Version, ...], Field(strict=False)]
    owed: Annotated[tuple[int, ...], Field(strict=False)]

    @model_validator(mode="after")
    def _fit(self) -> Self:
        require(len(self.nodes) == len(self.versions) == len(self.owed), "owed", len(self.owed), f"{len(self.nodes)} of them")
        return self
