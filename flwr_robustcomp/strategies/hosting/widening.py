"""Conversion of a model's dtypes for the app's strategy, which computes in NumPy, and back for the nodes."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Mapping, Sequence

from flwr.app import Array, ArrayRecord, Message, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.strategies.core.post_processing import in_dtype_of
from flwr_robustcomp.strategies.replies.receiver import models_in
from flwr_robustcomp.wire.flower import with_content
from flwr_robustcomp.wire.npy import record_of

__all__ = ["in_common_dtypes", "narrowed", "widened"]


class _Widened(wire.LazyArray):
    """A bfloat16 Array, ``narrow``, that becomes float32 each time it is read."""

    def __init__(self, narrow: Array) -> None:
        tensor = wire.view_dense(narrow)
        super().__init__(tensor, tensor.float)
        self.narrow = narrow

    def __deepcopy__(self, memo: dict[int, object]) -> _Widened:
        """Stay lazy: the bytes are immutable."""
        return copy.copy(self)


def widened(model: ArrayRecord) -> ArrayRecord:
    """Return a model whose bfloat16 arrays read as float32; the same record if it has none. No array is converted yet."""
    wide = {name: _Widened(array) for name, array in _bfloat16_arrays(model).items()}
    if not wide:
        return model
    return record_of({**model, **wide}.items())


def narrowed(messages: Iterable[Message], model: ArrayRecord, key: str) -> list[Message]:
    """Undo `widened` in the messages that a strategy has made of ``model``, and leave the strategy's own records as they are.

    A node's model, or each that it may choose, gets bfloat16 in the arrays that have it in ``model``.
    In further records, only the copies of widened arrays do. Records and contents that were shared stay shared.
    """
    given = list(messages)
    if not _bfloat16_arrays(model):
        return given
    records: dict[tuple[int, bool], ArrayRecord] = {}
    contents: dict[int, RecordDict] = {}
    for message in given:
        if id(message.content) in contents:
            continue
        content = RecordDict(dict(message.content))
        models = models_in(message, key)
        for name, record in message.content.array_records.items():
            is_model = any(record is each for each in models)
            if (id(record), is_model) not in records:
                records[id(record), is_model] = _narrowed_record(record, model if is_model else {})
            content[name] = records[id(record), is_model]
        contents[id(message.content)] = content
    return [with_content(message, contents[id(message.content)]) for message in given]


def in_common_dtypes(messages: Sequence[Message], model: ArrayRecord, key: str) -> list[Message]:
    """If the nodes get different models, give these the dtypes of ``model``. Flower's mean turns a counter into a float."""
    sent = {id(record): record for message in messages for record in models_in(message, key)}
    if len(sent) < 2:
        return list(messages)
    converted = {identity: _in_dtypes_of(model, record) for identity, record in sent.items()}
    if all(converted[identity] is record for identity, record in sent.items()):
        return list(messages)
    contents = ({name: converted.get(id(record), record) for name, record in message.content.items()} for message in messages)
    return [with_content(message, RecordDict(content)) for message, content in zip(messages, contents, strict=True)]


def _in_dtypes_of(model: ArrayRecord, record: ArrayRecord) -> ArrayRecord:
    widened_arrays = [
        name
        for name, array in record.items()
        if name in model and array.dtype != model[name].dtype and array.dtype in ("float32", "float64")
    ]
    if not widened_arrays:
        return record
    arrays = {name: in_dtype_of(wire.view_dense(model[name]), wire.view_dense(record[name])) for name in widened_arrays}
    return record_of({**record, **wire.to_arrays(arrays)}.items())


def _bfloat16_arrays(model: ArrayRecord) -> dict[str, Array]:
    return {name: array for name, array in model.items() if array.dtype == "bfloat16"}


def _narrowed_record(record: ArrayRecord, originals: Mapping[str, Array]) -> ArrayRecord:
    return record_of((name, _narrowed_array(array, originals.get(name))) for name, array in record.items())


def _narrowed_array(array: Array, original: Array | None) -> Array:
    """Round an array as its ``original`` is. If they are then equal, return that: the downlink knows it by its identity."""
    if isinstance(array, _Widened):
        return array.narrow
    if original is None:
        return array
    if original.dtype == "bfloat16" and array.dtype in ("float32", "float64"):
        array = wire.to_array(wire.view_dense(array).bfloat16())
    return original if array == original else array
