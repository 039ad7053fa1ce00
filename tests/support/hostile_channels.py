"""Well-formed replies that attack a channel into the model: the update, exact arrays, buffers, ties, records and numbers."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.packing.packing import compress_spans


@dataclass(frozen=True)
class Knowledge:
    """What an attacker knows.

    Attributes
    ----------
    request : RoundRequest
        The model, its layout and its compressors.
    names : mapping of str to str
        The name under which each array travels. The old API numbers them.
    update : Tensor, shape (d,)
        The attacker's honest update.
    """

    request: Any
    names: Mapping[str, str]
    update: torch.Tensor

    def array(self, name: str) -> np.ndarray:
        return self.request.model[self.names[name]].numpy()


Attack = Callable[[RecordDict, Knowledge], None]
"""Changes the content of an honest reply in place."""


def _send(content: RecordDict, known: Knowledge, x: torch.Tensor) -> None:
    spans = known.request.spans
    with contextlib.suppress(ValueError):  # too large to be compressed at all
        for span, payload in zip(spans, compress_spans(x, spans, np.random.default_rng(0)), strict=True):
            content["arrays"][span.name or wire.MODEL_ARRAY] = wire.pack(payload, span.compressor)


def _scaled(content: RecordDict, known: Knowledge, factor: float) -> None:
    _send(content, known, known.update * factor)


def _aimed(content: RecordDict, known: Knowledge, name: str, share: float) -> None:
    """Keep the update's length, and spend a share of its square on lowering one array."""
    x = known.update * math.sqrt(1 - share)
    for slot in known.request.layout.compressed:
        if slot.name == known.names[name]:
            x[slot.start : slot.stop] = known.update.norm() * math.sqrt(share / (slot.stop - slot.start))
    _send(content, known, x)


def _listed(content: RecordDict, known: Knowledge, field: str, names: tuple[str, ...]) -> list[str]:
    """Add compressed arrays to a field of the record `wire.exact`; return all that the field then lists."""
    places = {slot.name: str(place) for place, slot in enumerate(known.request.layout.compressed)}
    fields = content.setdefault(wire.exact.RECORD, ConfigRecord())
    listed = [place for place in str(fields.get(field, "")).split(",") if place]
    listed += [place for name in names if (place := places[known.names[name]]) not in listed or field == "tied"]
    fields[field] = ",".join(listed)
    return [list(places)[int(place)] for place in listed]


def _exact(content: RecordDict, known: Knowledge, name: str, change: Callable[[np.ndarray], Any]) -> None:
    position = _listed(content, known, "exact", (name,)).index(known.names[name])
    content["arrays"][wire.exact.array_name(position)] = Array(np.asarray(change(known.array(name))))


def _buffer(content: RecordDict, known: Knowledge, name: str, change: Callable[[np.ndarray], Any]) -> None:
    if name in known.names:
        content["arrays"][known.names[name]] = Array(np.asarray(change(known.array(name))))


def _tie(content: RecordDict, known: Knowledge, pair: tuple[str, ...]) -> None:
    content.get(wire.exact.RECORD, {}).pop("tied", None)
    _listed(content, known, "tied", pair)


def _further(content: RecordDict, known: Knowledge, change: Callable[[np.ndarray], Any], names: tuple[str, ...]) -> None:
    """Send a control variate under the model's own names. On some paths every node has one, and on the others none."""
    arrays = {known.names[name]: np.full_like(known.array(name), 1e-3) for name in names}
    content["control"] = ArrayRecord({name: Array(np.asarray(change(array))) for name, array in arrays.items()})


def _number(content: RecordDict, known: Knowledge, key: str, name: str, value: Any) -> None:
    """Set an entry, or remove it. Text goes past the checks of a MetricRecord, which the old API does not have."""
    entries = vars(content[key])["_data"]
    entries.pop(name, None)
    entries.update({} if value is None else {name: value})


def _swap(content: RecordDict, known: Knowledge, first: str, second: str) -> None:
    content[first], content[second] = content[second], content[first]


def _first(content: RecordDict, known: Knowledge, attack: Attack) -> None:
    """Put the record that an attack adds before the model."""
    attack(content, known)
    for key in list(content)[:-1]:
        content[key] = content.pop(key)


def _both(content: RecordDict, known: Knowledge, kinds: tuple[str, ...]) -> None:
    for kind in kinds:
        CHANNELS[kind](content, known)


_ARRAYS: dict[str, Callable[[np.ndarray], Any]] = {
    "slightly off": lambda array: array + np.asarray(0.04).astype(array.dtype),
    "negative": lambda array: -1 - abs(array),
    "huge": lambda array: np.full_like(array, 1e30 if array.dtype.kind == "f" else 2**62),
    "the largest": lambda array: np.full_like(array, (np.finfo if array.dtype.kind == "f" else np.iinfo)(array.dtype).max),
    "NaN": lambda array: np.full(array.shape, np.nan, np.float32),
    "with one more axis": lambda array: array[None],
    "a huge scalar": lambda array: np.float32(1e30),
    "empty": lambda array: np.zeros(0, array.dtype),
    "huge in float64": lambda array: np.full(array.shape, 1e300),
    "in int8": lambda array: np.full(array.shape, 127, np.int8),
    "complex": lambda array: array * 1j,
}
_NUMBERS: dict[str, Any] = {
    "0": 0,
    "tiny": 1e-30,
    "negative": -7,
    "large": 2**53,
    "huge": 1e300,
    "NaN": math.nan,
    "a list": [1e30, 1e30],
    "text": "many",
    "missing": None,
}
_WEIGHTS = {
    "size": ("metrics", "num-examples"),
    "loss": ("metrics", "train_loss"),
    "local steps": ("metrics", "steps"),
    "norm bit": ("metrics", "norm_bit"),
    "config number": ("config", "trust"),
}
_CONTROL = ("w", "shift")

CHANNELS: dict[str, Attack] = {
    **{f"update: times {factor:g}": partial(_scaled, factor=factor) for factor in (0, -1, -1.4, 4, -1e3, 1e30, 1e38)},
    **{
        f"update: {how} in {name}": partial(_aimed, name=name, share=share)
        for name in ("frozen", "embedding", "head", "counts", "var")
        for how, share in (("partly", 0.1), ("all", 1.0))
    },
    **{f"exact array: {how}": partial(_exact, name="var", change=change) for how, change in _ARRAYS.items()},
    **{f"exact array: {name}": partial(_exact, name=name, change=_ARRAYS["huge"]) for name in ("w", "shift", "frozen")},
    **{f"buffer: {how}": partial(_buffer, name="bn.running_var", change=change) for how, change in _ARRAYS.items()},
    **{
        f"buffer: counter {how}": partial(_buffer, name="bn.num_batches_tracked", change=_ARRAYS[how])
        for how in ("negative", "the largest")
    },
    "tie: none": partial(_tie, pair=()),
    "tie: of arrays that only begin equal": partial(_tie, pair=("twin", "frozen")),
    "tie: of other values": partial(_tie, pair=("head", "frozen")),
    "tie: of other shapes": partial(_tie, pair=("head", "w")),
    "tie: in a circle": partial(_tie, pair=("head", "embedding", "embedding", "head")),
    **{f"further record: {how}": partial(_further, change=change, names=_CONTROL) for how, change in _ARRAYS.items()},
    "further record: in another order": partial(_further, change=np.copy, names=_CONTROL[::-1]),
    "further record: of other arrays": partial(_further, change=_ARRAYS["huge"], names=("frozen", "var")),
    "further record: without arrays": partial(_further, change=np.copy, names=()),
    "further record: missing": lambda content, known: content.pop("control", None),
    "further record: before the model": partial(_first, attack=partial(_further, change=_ARRAYS["huge"], names=_CONTROL)),
    **{
        f"{what}: {how}": partial(_number, key=key, name=name, value=value)
        for what, (key, name) in _WEIGHTS.items()
        for how, value in _NUMBERS.items()
    },
    "records: metrics under the model's key": partial(_swap, first="arrays", second="metrics"),
    "records: metrics under the config's key": partial(_swap, first="config", second="metrics"),
    "records: weights in a second MetricRecord": lambda content, known: content.update(more=MetricRecord({"train_loss": 1e30})),
    **{
        f"{what}: large, with a harmful update": partial(_both, kinds=("update: partly in embedding", f"{what}: large"))
        for what in ("size", "loss", "config number")
    },
}
"""By channel and kind. Unless it says otherwise, an attack keeps the honest update, so that the filters keep the reply."""
