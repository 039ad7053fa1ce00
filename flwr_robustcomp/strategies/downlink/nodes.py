"""Per-node downlink state: the replica that a node holds, and when one that holds none gets one."""

from __future__ import annotations

from collections import Counter
from typing import Annotated, Any

from flwr.app import ArrayRecord, ConfigRecord, RecordDict
from pydantic import Field

from flwr_robustcomp.downlink import Form, cheapest
from flwr_robustcomp.downlink.records import NOTHING, Held, Version, arrays_digest
from flwr_robustcomp.downlink.typed_record import TypedRecord
from flwr_robustcomp.errors import require
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.strategies.downlink.contents import Contents, Sent

__all__ = ["BUNDLES", "KEEPS", "OLDER", "ROUNDED_FOR", "Debts", "Nodes"]

BUNDLES, KEEPS, RETRIED = ".bundles", ".dense", ".retried"
"""Traits, after a kind of message: the node reads bundles, has kept a dense model, or had its second try at unpacking."""

OLDER, ROUNDED_FOR = "older", "rounded-for"
"""Traits: the node's release lacks a form that it got, or the others have rounded the replica for its sake."""

_NODES, _DEBTS = "robustcomp.downlink.nodes", "robustcomp.downlink.debts"
"""Names of the records in a checkpoint."""

_REPORTED_LOSSES = 2
"""In a row; a restart costs one."""

_LOSES_STATE = (
    "\t> node %d keeps losing its state, so it mostly gets the whole model. Unless restarts are the cause, give it a "
    "robustcomp.state_folder that lasts"
)

_Pair = Annotated[str, Field(pattern=r"^\S+ -?[0-9]{1,20}$")]
"""A kind of message and a node."""


class _NodesRecord(TypedRecord):
    model: str
    nodes: list[int]
    versions: list[Version]
    seen: list[_Pair]
    blind: list[_Pair]


class _DebtsRecord(TypedRecord):
    nodes: list[int]
    versions: list[Version]
    owed: list[int]


def _by_node(name: str, nodes: list[int], values: list[int]) -> dict[int, int]:
    require(len(values) == len(nodes), f"the length of a list in {name!r}", len(values), f"{len(nodes)}, that of its nodes")
    return dict(zip(nodes, values, strict=True))


class Nodes:
    """The version that each node holds, and what it has shown that it can read.

    It goes on from the ``state`` of a checkpoint, and raises `ConfigurationError` for a record that `state` did not return.
    """

    def __init__(self, state: RecordDict) -> None:
        self.model = ""  # digest of the model that the replica last followed: a model moves the replica once
        self.versions: dict[int, int] = {}
        self._last: ArrayRecord | None = None
        self._read: dict[str, set[int]] = {}
        self._blind: dict[str, set[int]] = {}
        self._errors: dict[tuple[str, int], str] = {}  # by kind and node, what the dense model failed with
        self._losses: Counter[int] = Counter()
        self._pauses: Counter[int] = Counter()
        if (kept := _NodesRecord.in_checkpoint(state, _NODES)) is not None:
            self.model, self.versions = kept.model, _by_node(_NODES, kept.nodes, kept.versions)
            for pairs, kinds in ((kept.seen, self._read), (kept.blind, self._blind)):
                for kind, node in (pair.rpartition(" ")[::2] for pair in pairs):
                    kinds.setdefault(kind, set()).add(int(node))

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the last model; its digest stands for it."""
        return vars(self) | {"_last": None}

    def moves(self, arrays: ArrayRecord) -> bool:
        """Whether this is another model than the last one; it is the last one from now on."""
        if arrays is self._last:
            return False
        before, self._last, self.model = self.model, arrays, arrays_digest(arrays)
        return before != self.model

    def is_blind(self, sent: Sent) -> bool:
        """Whether a node is known not to unpack messages of this kind."""
        return sent.node in self._blind.get(sent.kind, ())

    def has(self, trait: str, node: int) -> bool:
        """Whether a node was seen with a trait: a kind of message that it unpacked, or one of the constants above."""
        return node in self._read.get(trait, ())

    def note(self, trait: str, node: int, *, has: bool = True) -> None:
        """Record a trait."""
        nodes = self._read.setdefault(trait, set())
        (nodes.add if has else nodes.discard)(node)

    def built_on_replica(self, node: int, *, could: bool) -> None:
        """Record whether a node could read changes. One that keeps losing its replica is tried ever more rarely."""
        self._pauses[node] = 0 if could else 4 ** self._losses[node] - 1
        self._losses[node] = 0 if could else self._losses[node] + 1
        if self._losses[node] == _REPORTED_LOSSES:
            LOG.warning(_LOSES_STATE, node)

    def is_paused(self, node: int) -> bool:
        """Whether a node that keeps losing its replica gets no changes this time; to be asked once for each message."""
        self._pauses[node] -= 1
        return self._pauses[node] >= 0

    def erred(self, sent: Sent, reason: str) -> bool:
        """Record an error that is not marked as the app's; return whether the node now counts as unable to unpack.

        Where it then fails with the dense model, too, neither its first error nor a repetition is about unpacking.
        """
        node, kind = sent.node, sent.kind
        self.note(kind + BUNDLES, node, has=False)  # it may have been downgraded
        if (sent.packed or sent.bundled) and not self.has(kind, node) and self._errors.get((kind, node)) != reason:
            self._blind.setdefault(kind, set()).add(node)
            return True
        if sent.again and self.is_blind(sent):
            self._blind[kind].discard(node)
            self._errors[kind, node] = reason
        return False

    def answered(self, sent: Sent, *, reads_bundles: bool) -> None:
        """Record a reply. A node that failed to unpack but has the mod may have crashed, so it is tried once more."""
        node, kind = sent.node, sent.kind
        self.note(kind + BUNDLES, node, has=reads_bundles)
        if sent.packed or sent.bundled:
            self.note(kind, node)
        elif reads_bundles and self.is_blind(sent) and not self.has(kind + RETRIED, node):
            self.note(kind + RETRIED, node)
            self._blind[kind].discard(node)

    def state(self) -> dict[str, ConfigRecord]:
        """Return what a checkpoint keeps."""
        seen, blind = (
            [f"{kind} {node}" for kind, nodes in kinds.items() for node in sorted(nodes)] for kinds in (self._read, self._blind)
        )
        kept = _NodesRecord(
            model=self.model, nodes=[*self.versions], versions=[*self.versions.values()], seen=seen, blind=blind
        )
        return {_NODES: kept.record()}


_UNUSED = 3
"""Prices that are taken off the debt of a node that bought a replica, until it holds that."""


class Debts:
    """What whole models cost each node more than the changes would have, had it held the replica; restored as `Nodes` is.

    The cheapest form of one message is not the cheapest of all: a node that missed too many changes gets the quantised model,
    keeps nothing of it, and would get it for ever. A dense replica costs more once, and changes from then on. Whether the node
    will be asked often enough is not known, so it rents until the rents are the price, and then buys: at most twice what the
    best choice in hindsight costs, and one whole model more (ski rental). A node that is asked so rarely that the changes in
    between are as large as the model runs up no debt, and never gets a replica. A node that buys one and then does not hold it,
    a Byzantine client, waits four times as long for the next.
    """

    def __init__(self, state: RecordDict) -> None:
        kept = _DebtsRecord.in_checkpoint(state, _DEBTS) or _DebtsRecord(nodes=[], versions=[], owed=[])
        self._asked = _by_node(_DEBTS, kept.nodes, kept.versions)  # the version at which a node was last sent something
        self._owed = _by_node(_DEBTS, kept.nodes, kept.owed)

    def form(self, node: int, base: Held, contents: Contents) -> Form:
        """Return the cheapest form for a node that holds a version; the dense replica, though, once it has paid for it."""
        sizes = contents.sizes(base)
        form, ring = cheapest(sizes), contents.ring
        if ring is None:
            return form
        before = ring.at(self._asked.get(node, 0))
        self._asked[node] = ring.replica.version
        if form is Form.REPLICA:
            self._owed.pop(node, None)
            return form
        paid = sizes[form] or 0
        changes = None if before == NOTHING else contents.sizes(before)[Form.REPLICA]
        keeps = self.owe(node, 0 if changes is None else paid - changes, ring.replica.size - paid)
        return Form.DENSE if keeps else form

    def owe(self, node: int, extra: int, price: int) -> bool:
        """Add what this whole model costs more than changes; whether all of it is the price, which is then paid."""
        owed = self._owed.get(node, 0) + max(extra, 0)
        buys = owed >= price
        self._owed[node] = -_UNUSED * price if buys else owed
        return buys

    def state(self) -> dict[str, ConfigRecord]:
        """Return what a checkpoint keeps."""
        owed = [self._owed.get(node, 0) for node in self._asked]
        return {_DEBTS: _DebtsRecord(nodes=[*self._asked], versions=[*self._asked.values()], owed=owed).record()}
