"""A base class for ArrayRecords that have a different form on the wire."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any

from flwr.app import ArrayRecord

__all__ = ["SentAs"]


class SentAs(ArrayRecord):
    """An ArrayRecord that local code reads as usual, but that Flower transmits as another record, the result of `sent`."""

    @abstractmethod
    def sent(self) -> ArrayRecord:
        """Return the record that the other side receives."""

    @property
    def children(self) -> dict[str, Any]:
        """The Arrays that Flower uploads with this record: those of the substitute (`sent`) that travels in its place."""
        return self.sent().children

    def deflate(self) -> bytes:
        """Serialise the substitute record that is transmitted (`sent`) in place of this one."""
        return self.sent().deflate()
