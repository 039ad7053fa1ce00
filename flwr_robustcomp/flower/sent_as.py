"""An ArrayRecord that Flower sends as another one."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any

from flwr.app import ArrayRecord

__all__ = ["SentAs"]


class SentAs(ArrayRecord):
    """Holds its arrays for everybody in this process, and is serialised as `sent`."""

    @abstractmethod
    def sent(self) -> ArrayRecord:
        """Return the record that the other side receives."""

    @property
    def children(self) -> dict[str, Any]:
        """The objects that Flower uploads beside this one."""
        return self.sent().children

    def deflate(self) -> bytes:
        """Return the bytes of this object."""
        return self.sent().deflate()
