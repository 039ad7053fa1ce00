"""The states of a `Defence` as the records of a checkpoint or a state dict."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict
from pydantic import NonNegativeInt

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.packing.packing import Span
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.defence.chain import Defence, state_of
from flwr_robustcomp.defence.filter_chain import MEMORY_RECORD, SKETCH_SIZE, Memory
from flwr_robustcomp.defence.groups import GROUPS, GroupPast
from flwr_robustcomp.defence.packed_updates import PackedUpdates
from flwr_robustcomp.defence.stage import Stage, States
from flwr_robustcomp.errors import ConfigurationError, printable, require
from flwr_robustcomp.strategies.state import Entry, Tensors, from_records, to_records

SEED_RECORD = "robustcomp.sketch"
"""The record with the seed of the defence, without which the nodes' histories mean nothing."""

_GROUPS_RECORD = "robustcomp.groups"

_UPDATES = "updates"
"""The key of packed updates in a stage's state. They stand in a record of their own, in their wire format."""


@dataclass(frozen=True)
class _Members:
    """The nodes that the groups have had, and the index of each one's group."""

    nodes: Annotated[list[NonNegativeInt] | None, Entry(_GROUPS_RECORD, "nodes")] = None
    groups: Annotated[list[NonNegativeInt] | None, Entry(_GROUPS_RECORD, "groups")] = None


@dataclass(frozen=True)
class _WireUpdates:
    """The `StoredUpdates` of a record: its Arrays by node, then by span."""

    arrays: Sequence[Array]

    @classmethod
    def of(cls, updates: PackedUpdates) -> _WireUpdates:
        compressors = [span.compressor for span in updates.spans]
        return cls([array for payloads in updates.payloads for array in map(wire.pack, payloads, compressors)])

    def __len__(self) -> int:
        return len(self.arrays)

    def read(self, spans: Sequence[Span]) -> list[list[Payload]]:
        readers = [wire.PackedReader(span.compressor, span.shape, span.dtype) for span in spans]
        arrays = iter(self.arrays)
        return [[reader.read(next(arrays)) for reader in readers] for _ in range(len(self) // len(spans))]


def save_defence(defence: Defence, states: States) -> RecordDict:
    """Return the records of the stages' ``states``. Those of any group but the largest have a prefix."""
    records = _save_stages(defence, states)
    pasts: Sequence[GroupPast] = states.get(GROUPS, ())
    if pasts:
        members = [(node, index) for index, past in enumerate(pasts) for node in sorted(past.nodes)]
        records.update(to_records(_Members([node for node, _ in members], [index for _, index in members])))
    for index, past in enumerate(pasts[1:], start=1):
        records.update({_prefix(index) + name: record for name, record in _save_stages(defence, past.states).items()})
    return records


def load_defence(defence: Defence, records: RecordDict) -> States:
    """Return the states that `save_defence` wrote, or raise `ConfigurationError`. A stage without a record starts anew."""
    states = _load_stages(defence, records)
    members = from_records(_Members, records)
    nodes = members.nodes or []
    indices = members.groups or []
    require(len(indices) == len(nodes), f"{_GROUPS_RECORD}.groups", len(indices), "one for each node")
    if not nodes:
        return states
    pasts = []
    for index in sorted(set(indices)):
        group = frozenset(node for node, of_node in zip(nodes, indices, strict=True) if of_node == index)
        prefix = _prefix(index)
        of_group = {name.removeprefix(prefix): record for name, record in records.items() if name.startswith(prefix)}
        pasts.append(GroupPast(group, _load_stages(defence, RecordDict(of_group))))
    return {**states, GROUPS: pasts}


def check_memory(records: RecordDict, memory: Memory | None, dimension: int | None = None) -> None:
    """Raise `ConfigurationError` if stored histories lack their seed, or do not fit the ``memory`` or the model."""
    if MEMORY_RECORD not in records:
        return
    if memory is None:
        raise ConfigurationError(f"memory must be set where a checkpoint has {MEMORY_RECORD!r}, got None")
    rows = Tensors(MEMORY_RECORD).read(records)
    if not isinstance(records.get(SEED_RECORD), ConfigRecord):
        raise ConfigurationError(f"{SEED_RECORD!r} must be there where {MEMORY_RECORD!r} is, got none")
    try:
        memory.with_rows(rows, None if dimension is None else min(dimension, SKETCH_SIZE))
    except ConfigurationError as error:
        raise ConfigurationError(f"{MEMORY_RECORD!r} must be as a checkpoint keeps it: {printable(str(error))}") from error


def _prefix(group: int) -> str:
    return f"{_GROUPS_RECORD}.{group}."


def _save_stages(defence: Defence, states: States) -> RecordDict:
    records = RecordDict()
    for stage in defence.stages:
        saved = stage.save(state_of(stage, states))
        require(not isinstance(saved, RecordDict), f"result of save of {stage.name!r}", "a RecordDict", "a dict of arrays")
        arrays = ArrayRecord()
        for key, value in saved.items():
            require(isinstance(key, str), f"keys in the state of {stage.name!r}", key, "strings, such as str(node)")
            if isinstance(value, PackedUpdates | _WireUpdates):
                packed = value if isinstance(value, _WireUpdates) else _WireUpdates.of(value)
                records[f"{stage.record}.{_UPDATES}"] = ArrayRecord({str(i): array for i, array in enumerate(packed.arrays)})
            else:
                arrays[key] = Array(np.asarray(value))
        if arrays:
            records[stage.record] = arrays
    return records


def _load_stages(defence: Defence, records: RecordDict) -> dict[str, Any]:
    return {stage.name: stage.load(_arrays_of(stage, records)) for stage in defence.stages}


def _arrays_of(stage: Stage, records: RecordDict) -> dict[str, Any]:
    arrays: dict[str, Any] = {name: tensor.numpy() for name, tensor in Tensors(stage.record).read(records).items()}
    packed = records.get(f"{stage.record}.{_UPDATES}")
    if arrays and isinstance(packed, ArrayRecord):
        arrays[_UPDATES] = _WireUpdates([*packed.values()])
    return arrays
