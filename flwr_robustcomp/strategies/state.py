"""The serialiser of a run's state. A state is a dataclass, and each field's annotation says where a checkpoint keeps it.

A field without such a place is a state itself. A value that equals its default is not stored, and a field without a default
must be there. Reading validates each value against its type, and changes nothing else.

Examples
--------
>>> from dataclasses import dataclass
>>> from typing import Annotated
>>> @dataclass
... class Visits:
...     total: Annotated[int, Entry("visits", "total")]
...     by_node: Annotated[dict[int, int], Json("visits", "by-node")]
>>> records = to_records(Visits(3, {7: 3}))
>>> dict(records["visits"])
{'total': 3, 'by-node': '{"7":3}'}
>>> from_records(Visits, records)
Visits(total=3, by_node={7: 3})
"""

from __future__ import annotations

import dataclasses
import functools
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, TypeVar, cast, get_args, get_origin, get_type_hints  # noqa: TID251 - only our classes

from flwr.app import ArrayRecord, ConfigRecord, RecordDict
from pydantic import TypeAdapter, ValidationError

from flwr_robustcomp import wire
from flwr_robustcomp.component import one_line
from flwr_robustcomp.errors import ConfigurationError, WireError, printable
from flwr_robustcomp.wire.typed_record import TypedRecord

if TYPE_CHECKING:
    from torch import Tensor

S = TypeVar("S")

_adapter: Callable[[Any], TypeAdapter[Any]] = functools.cache(TypeAdapter)


@dataclass(frozen=True)
class Place(ABC):
    """Where a checkpoint keeps a value. ``record`` names one of its records, and ``kind`` is the value's type."""

    record: str

    @abstractmethod
    def write(self, records: RecordDict, value: Any, kind: Any = Any) -> None:
        """Add the value to the ``records``."""

    @abstractmethod
    def read(self, records: RecordDict, kind: Any = Any) -> Any:
        """Return the value, or None if the ``records`` lack it. Raise `ConfigurationError` if it is malformed."""

    def _found(self, records: RecordDict, cls: type[S]) -> S | None:
        record = records.get(self.record)
        if record is not None and not isinstance(record, cls):
            wanted = "an ArrayRecord" if cls is ArrayRecord else "a ConfigRecord"
            raise ConfigurationError(f"{self.record!r} must be {wanted}, got {type(record).__name__}")
        return record


@dataclass(frozen=True)
class Entry(Place):
    """A number, a text or a list of them, under a ``key`` of a ConfigRecord."""

    key: str

    def write(self, records: RecordDict, value: Any, kind: Any = Any) -> None:
        """Add the value to the ``records``."""
        entries = self._found(records, ConfigRecord) or ConfigRecord()
        records[self.record] = ConfigRecord({**entries, self.key: self._dumped(value, kind)})

    def read(self, records: RecordDict, kind: Any = Any) -> Any:
        """Return the validated value, or None."""
        stored = (self._found(records, ConfigRecord) or ConfigRecord()).get(self.key)
        try:
            return None if stored is None else self._parsed(stored, kind)
        except ValidationError as error:
            why = printable(one_line(error).removeprefix(": "), 300)
            raise ConfigurationError(f"{self.key!r} of {self.record!r} must be as a checkpoint keeps it: {why}") from error

    def _dumped(self, value: Any, kind: Any) -> Any:
        return value

    def _parsed(self, stored: Any, kind: Any) -> Any:
        return _adapter(kind).validate_python(stored, strict=True)


class Json(Entry):
    """Any typed value, as JSON under a ``key`` of a ConfigRecord."""

    def _dumped(self, value: Any, kind: Any) -> str:
        return _adapter(kind).dump_json(value).decode()

    def _parsed(self, stored: Any, kind: Any) -> Any:
        return _adapter(kind).validate_json(str(stored), strict=True)


class Fields(Place):
    """A `TypedRecord`, as a ConfigRecord of its own."""

    def write(self, records: RecordDict, value: TypedRecord, kind: Any = Any) -> None:
        """Add the record to the ``records``."""
        records[self.record] = value.record()

    def read(self, records: RecordDict, kind: Any = Any) -> Any:
        """Return the validated value, or None."""
        try:
            return kind.read(records[self.record]) if self.record in records else None
        except WireError as error:
            raise ConfigurationError(f"{self.record!r} must be what a checkpoint leaves: {error}") from error


class Arrays(Place):
    """An ArrayRecord, as it is."""

    def write(self, records: RecordDict, value: ArrayRecord, kind: Any = Any) -> None:
        """Add the record to the ``records``."""
        records[self.record] = value

    def read(self, records: RecordDict, kind: Any = Any) -> ArrayRecord | None:
        """Return the record, or None."""
        return self._found(records, ArrayRecord)


@dataclass(frozen=True)
class Tensors(Place):
    """Tensors by name, in an ArrayRecord that ``decode`` reads."""

    decode: Callable[[ArrayRecord], dict[str, Tensor]] = wire.from_arrays

    def write(self, records: RecordDict, value: dict[str, Tensor], kind: Any = Any) -> None:
        """Add the tensors to the ``records``."""
        records[self.record] = wire.to_arrays(dict(value))

    def read(self, records: RecordDict, kind: Any = Any) -> dict[str, Tensor]:
        """Return the tensors; none without their record."""
        try:
            return self.decode(self._found(records, ArrayRecord) or ArrayRecord())
        except WireError as error:
            raise ConfigurationError(f"{self.record!r} must hold arrays that can be read: {printable(str(error))}") from error


class Records(Place):
    """All records whose names begin with ``record``, for a part that stores its payloads in their wire format."""

    def write(self, records: RecordDict, value: RecordDict, kind: Any = Any) -> None:
        """Add the part's records."""
        records.update(value)

    def read(self, records: RecordDict, kind: Any = Any) -> RecordDict:
        """Return the part's records."""
        return RecordDict({name: record for name, record in records.items() if name.startswith(self.record)})


class _Field(NamedTuple):
    name: str
    kind: Any
    place: Place | None
    default: Any


@functools.cache
def _fields_of(cls: Any) -> list[_Field]:
    hints = get_type_hints(cls, include_extras=True)
    fields = []
    for field in dataclasses.fields(cls):
        kind, *notes = get_args(hints[field.name]) if get_origin(hints[field.name]) is Annotated else [hints[field.name]]
        *constraints, place = notes or [None]
        fields.append(_Field(field.name, Annotated[kind, *constraints] if constraints else kind, place, field.default))
    return fields


def to_records(state: object) -> RecordDict:
    """Return the records that hold a state."""
    records = RecordDict()

    def write(part: Any) -> None:
        for name, kind, place, default in _fields_of(part.__class__):
            value = getattr(part, name)
            if place is None:
                write(value)
            elif value is not None and (default is None or value != default):
                place.write(records, value, kind)

    write(state)
    return records


def from_records(cls: type[S], records: RecordDict) -> S:
    """Return the state of this class that the ``records`` hold, or raise `ConfigurationError`."""
    values = {}
    for name, kind, place, default in _fields_of(cast("Any", cls)):
        if place is None:
            values[name] = from_records(kind, records)
        elif (value := place.read(records, kind)) is not None:
            values[name] = value
        elif default is dataclasses.MISSING:
            raise ConfigurationError(f"{place.record!r} must hold {getattr(place, 'key', name)!r}, got none")
    return cls(**values)
