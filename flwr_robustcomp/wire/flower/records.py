"""ArrayRecords that Flower treats differently: one with another form on the wire, and one that collects no garbage."""

from __future__ import annotations

import contextlib
import functools
from abc import abstractmethod
from typing import Any

import numpy.typing as npt
from flwr.app import Array, ArrayRecord

from flwr_robustcomp.wire.flower import warn_renamed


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


class _Uncollected(ArrayRecord):
    """Flower's Bulyan and QFedAvg empty each reply, and Flower then scans the whole heap. With torch, that is slow."""

    def to_numpy_ndarrays(self, *, keep_input: bool = True) -> list[npt.NDArray[Any]]:
        """Return the arrays, and empty the record unless ``keep_input``."""
        return [(self[name] if keep_input else self.pop(name)).numpy() for name in list(self)]


UNCOLLECTED = _Uncollected()
"""An empty one, for `record_of`. Such records must stay on the server, because Flower serialises the name of the class."""
