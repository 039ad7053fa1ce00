"""Typed, validated schemas for Flower's ConfigRecord."""

from __future__ import annotations

from typing import Self

from flwr.app import ConfigRecord
from pydantic import BaseModel, ConfigDict, ValidationError

from flwr_robustcomp.component import one_line
from flwr_robustcomp.errors import WireError, printable
from flwr_robustcomp.wire.flower.containers import config_of


class TypedRecord(BaseModel):
    """Base class of immutable, validated values that are sent or stored as one ConfigRecord.

    Examples
    --------
    >>> from flwr_robustcomp.wire.typed_record import TypedRecord
    >>> class Count(TypedRecord):
    ...     count: int
    >>> Count.read(Count(count=3).record())
    Count(count=3)
    """

    model_config = ConfigDict(frozen=True, strict=True, extra="forbid")

    def record(self) -> ConfigRecord:
        """Serialise the fields as a ConfigRecord. Empty defaults are left out, because Flower's `count_bytes` fails on them."""
        fields = type(self).model_fields
        empty = {name for name, value in vars(self).items() if value in ("", ()) and value == fields[name].default}
        return config_of(self.model_dump(mode="json", exclude=empty, exclude_none=True))

    @classmethod
    def read(cls, record: object) -> Self:
        """Validate and parse an untrusted ConfigRecord; raise a one-line `WireError` if it does not match the schema."""
        if not isinstance(record, ConfigRecord):
            raise WireError(f"a ConfigRecord is expected, got {type(record).__name__}")
        try:
            return cls.model_validate(dict(record.items()))
        except ValidationError as error:
            raise WireError(printable(one_line(error), 300)) from error
