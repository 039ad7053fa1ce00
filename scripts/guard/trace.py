"""The trace of a run: hashes of its models and messages, and its headers and reports, round by round."""

from __future__ import annotations

import dataclasses
import hashlib
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Message

from scripts.guard.comparison import Rounds

_TIMINGS = {"arrived", "overdue", "seconds", "waited", "robustcomp.waited"}
_RANDOM = {"run"}  # the identity of a run with checkpoints


class Trace:
    """The record of one run. Arrays are kept as hashes, and other values as exact texts, so that a difference can be read."""

    def __init__(self) -> None:
        self.rounds: Rounds = {}
        self._round = 1
        self._messages: Counter[tuple[int, str, str]] = Counter()

    def add_message(self, direction: str, node: int, message: Message) -> None:
        """Record a message of the round after the last model; ``direction`` is "downlink" or "uplink"."""
        message_type = message.metadata.message_type
        label = f"node {node} {message_type}"
        self._messages[self._round, direction, label] += 1
        if (count := self._messages[self._round, direction, label]) > 1:
            label += f" #{count}"
        headers: dict[str, Any] = {}
        if message.has_error():
            headers["error"] = [message.error.code, message.error.reason]
        else:
            for name, record in message.content.items():
                if isinstance(record, ArrayRecord):
                    serialised = _hash(record.deflate())  # differs if the same arrays travel as one bundle
                    self._add(self._round, f"{direction} arrays", label, {name: record, f"{name} (serialised)": serialised})
                else:
                    headers[name] = record
        self._add(self._round, f"{direction} headers", label, headers)

    def add_model(self, number: int, model: ArrayRecord) -> None:
        """Record the model that ends a round."""
        self._add(number, "model", "", model)
        self._round = number + 1

    def add_result(self, model: ArrayRecord) -> None:
        """Record the model that the run returns, in its last round."""
        self._add(self._round - 1, "model", "result", model)

    def add_report(self, number: int, label: str, report: Any) -> None:
        """Record a dataclass or a mapping that describes a round, without its timings."""
        fields = _fields(report) if dataclasses.is_dataclass(report) else report
        self._add(number, "report", label, {name: value for name, value in fields.items() if name not in _TIMINGS | _RANDOM})

    def _add(self, number: int, kind: str, label: str, value: Any) -> None:
        items = self.rounds.setdefault(str(number), {}).setdefault(kind, {})
        items.update((f"{label}: {path}" if label else path, text) for path, text in _leaves(value))


def _fields(value: Any) -> dict[str, Any]:
    return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}


def _leaves(value: Any, *path: str) -> Iterator[tuple[str, str]]:
    """Yield the path and the text of each part of a value. No class name enters, so a class may be renamed."""
    if isinstance(value, Array):
        yield "/".join(path), f"{_hash(value.data)} {value.stype} {value.dtype} {list(value.shape)}"
    elif isinstance(value, ArrayRecord):
        yield from _leaves({**value, "(order)": " ".join(value)}, *path)
    elif isinstance(value, bytes):
        yield "/".join(path), _hash(value)
    elif isinstance(value, str):
        yield "/".join(path), repr(str(value))
    elif isinstance(value, np.generic | np.ndarray):
        yield from _leaves(value.tolist(), *path)
    elif value is None or isinstance(value, int | float):
        yield "/".join(path), repr(value)  # repr tells any two floats apart
    elif dataclasses.is_dataclass(value):
        yield from _leaves(_fields(value), *path)
    elif isinstance(value, Mapping | tuple | list):
        if not value:
            yield "/".join(path), "empty"
        for key, part in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _leaves(part, *path, str(key))
    else:
        raise TypeError(f"{'/'.join(path)} is a {type(value).__name__}, which has no exact text")


def _hash(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]
