"""A base class for ArrayRecords that have a different form on the wire."""

from __future__ import annotations

import contextlib
import functools
from abc import abstractmethod
from typing import Any

from flwr.app import Array, ArrayRecord

from flwr_robustcomp.wire.flower import warn_renamed

__all__ = ["SentAs", "can_substitute"]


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


class _Sample(SentAs):
    def sent(self) -> ArrayRecord:
        return ArrayRecord({"sample": Array("uint8", (1,), "sample", bytes(1))})


@functools.cache
def can_substitute() -> bool:
    """Whether this Flower transmits a `SentAs` as its substitute. If not, warn; no such record may be sent then."""
    sample = _Sample()
    with contextlib.suppress(Exception):  # a change in Flower can raise anything
        if sample.children and sample.object_id == sample.sent().object_id:  # the id is a hash of the transmitted bytes
            return True
    warn_renamed("how it serialises an ArrayRecord", "arrays travel one by one, which takes more requests")
    return False
