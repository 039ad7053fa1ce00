"""A base class for ArrayRecords that have a different form on the wire."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any

from flwr.app import ArrayRecord

__all__ = ["SentAs"]


class SentAs(ArrayRecord):
    """An ArrayRecord that shows its arrays to local code, while Flower serialises the record from `sent` in its place."""

    @abstractmethod
    def sent(self) -> ArrayRecord:
        """Return the record that the other side receives."""

    @property
    def children(self) -> dict[str, Any]:
        """The child objects of the `sent` record, which Flower uploads with it."""
        return self.sent().children

    def deflate(self) -> bytes:
        """Serialise the `sent` record in place of this one."""
        return self.sent().deflate()
