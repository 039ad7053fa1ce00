"""Per-node downlink state: the version of the model that a node holds, and the encodings that it can read."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, Self

from flwr.app import ArrayRecord, ConfigRecord, RecordDict
from pydantic import Field

from flwr_robustcomp.errors import require
from flwr_robustcomp.wire.downlink.records import Version, arrays_digest
from flwr_robustcomp.wire.typed_record import TypedRecord

__all__ = ["Handler", "Node", "Nodes"]


@dataclass
class Handler:
    """Tracks whether a node's train or evaluate function has this package's mod, and so can read compressed messages."""

    unpacks: bool = False  # it has answered a packed message
    bundles: bool = False  # its last reply said that it reads bundles
    blind: bool = False  # it failed on its first packed message, and gets plain ones
    retried: bool = False  # it was blind, and got a second try
    error: str | None = None  # an error that the plain model caused too, and thus not due to packing

    def erred(self, reason: str, *, packed: bool, again: bool) -> bool:
        """Record an error reply that may be due to a missing mod; return whether to resend the model as plain arrays.

        ``packed`` says that the failed message needed the mod, and ``again`` that it was already a resend.
        """
        self.bundles = False  # it may have lost the mod
        if packed and not self.unpacks and reason != self.error:
            self.blind = True
        elif again and self.blind:
            self.blind, self.error = False, reason
        return packed and self.blind

    def answered(self, *, packed: bool, bundles: bool) -> None:
        """Record a successful reply. If it shows the client mod on a node thought to lack it, give compression a second try.

        ``packed``: the request was unreadable without the mod. ``bundles``: the reply says that the node can read many arrays
        joined into one, which only the mod can.
        """
        self.bundles = bundles
        if packed:
            self.unpacks = True
        elif bundles and self.blind and not self.retried:
            self.blind, self.retried = False, True


_UNUSED = 3
"""Back-off factor for a node that was sent a dense model as a base for diffs, but did not keep it.

Normally one is sent when diffs would have saved its extra bytes. This node's next needs ``1 + _UNUSED`` times those savings.
"""


@dataclass
class Node:
    """The server's downlink state for one node."""

    version: int = 0  # of the replica that it holds
    logged: int = 0  # its version when it was last logged as behind
    needs_dense: bool = False  # it could not decode a whole model; until it names a release that can
    rounded_for: bool = False  # it has already triggered a rounding of the replica
    losses: int = 0  # consecutive times that it had lost its replica
    pause: int = 0  # number of coming messages that carry the whole model
    asked: int = 0  # the server's version when it last got a message
    debt: int = 0  # extra bytes spent on whole models instead of changes
    handlers: defaultdict[str, Handler] = field(default_factory=lambda: defaultdict(Handler))  # by the kind of message
    lacks: frozenset[str] = frozenset()  # the digests of the initial arrays that it has asked for

    def built_on_replica(self, *, could: bool) -> None:
        """Record whether the node ``could`` apply model diffs. Each further failure suspends its diffs for longer."""
        self.pause, self.losses = (0, 0) if could else (4**self.losses - 1, self.losses + 1)

    def buys(self, rent: int, price: int) -> bool:
        """Decide whether to send the node a dense model now, so that it can get cheap diffs later (ski rental).

        ``rent`` is the bytes that diffs would have saved in this round, and ``price`` is the dense model's extra bytes. Return
        True once the accumulated rent reaches the price. If the node discards that model, the next needs four times the rent.
        """
        debt = self.debt + max(rent, 0)
        self.debt = -_UNUSED * price if debt >= price else debt
        return debt >= price


_NODES, _DEBTS = "robustcomp.downlink.nodes", "robustcomp.downlink.debts"
"""Names of two checkpoint records: each node's downlink state, and the extra bytes spent on sending it whole models."""

_Pair = Annotated[str, Field(pattern=r"^\S+ -?[0-9]{1,20}$")]
"""A string of a message type and a node id, such as ``"train 7"``."""


class _NodesRecord(TypedRecord):
    format: Literal[2] = 2
    model: str
    nodes: list[int]
    versions: list[Version]
    seen: list[_Pair]
    blind: list[_Pair]
    needs_dense: list[int]
    rounded_for: list[int]


class _DebtsRecord(TypedRecord):
    nodes: list[int]
    versions: list[Version]
    owed: list[int]


class Nodes:
    """The downlink state of all nodes, by id. ``model`` is the hash of the latest global model, to detect a new one."""

    def __init__(self) -> None:
        self.model = ""
        self.by_id: defaultdict[int, Node] = defaultdict(Node)
        self._last: ArrayRecord | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Omit the last global model from a pickle; its hash is enough to detect a change."""
        return vars(self) | {"_last": None}

    def moves(self, arrays: ArrayRecord) -> bool:
        """Remember the global model ``arrays``; return whether it differs from the one passed to the previous call."""
        if arrays is self._last:
            return False
        before, self._last, self.model = self.model, arrays, arrays_digest(arrays)
        return before != self.model

    def state(self) -> dict[str, ConfigRecord]:
        """Return the nodes' records for a checkpoint."""
        ids, nodes = [*self.by_id], self.by_id.values()
        handlers = {f"{kind} {id_}": handler for id_, node in self.by_id.items() for kind, handler in node.handlers.items()}
        known = _NodesRecord(
            model=self.model,
            nodes=ids,
            versions=[node.version for node in nodes],
            seen=[pair for pair, handler in handlers.items() if handler.unpacks],
            blind=[pair for pair, handler in handlers.items() if handler.blind],
            needs_dense=[id_ for id_ in ids if self.by_id[id_].needs_dense],
            rounded_for=[id_ for id_ in ids if self.by_id[id_].rounded_for],
        )
        debts = _DebtsRecord(nodes=ids, versions=[node.asked for node in nodes], owed=[node.debt for node in nodes])
        return {_NODES: known.record(), _DEBTS: debts.record()}

    @classmethod
    def restored(cls, state: RecordDict) -> Self:
        """Rebuild the nodes from the result of `state`; `ConfigurationError` for a malformed record."""
        nodes = cls()
        if (known := _NodesRecord.in_checkpoint(state, _NODES)) is not None:
            nodes.model = known.model
            for id_, version in _rows(_NODES, known.nodes, known.versions):
                nodes.by_id[id_] = Node(version, needs_dense=id_ in known.needs_dense, rounded_for=id_ in known.rounded_for)
            for pair in known.seen:
                nodes._handler(pair).unpacks = True
            for pair in known.blind:
                nodes._handler(pair).blind = True
        if (debts := _DebtsRecord.in_checkpoint(state, _DEBTS)) is not None:
            for id_, asked, debt in _rows(_DEBTS, debts.nodes, debts.versions, debts.owed):
                nodes.by_id[id_].asked, nodes.by_id[id_].debt = asked, debt
        return nodes

    def _handler(self, pair: str) -> Handler:
        kind, id_ = pair.split(" ")
        return self.by_id[int(id_)].handlers[kind]


def _rows(name: str, *columns: list[int]) -> list[tuple[int, ...]]:
    lengths = [*map(len, columns)]
    require(len(set(lengths)) == 1, f"the lengths of the lists in {name!r}", lengths, "equal")
    return [*zip(*columns, strict=True)]
