"""The server's replica (the model copy shared with nodes), with a buffer of recent diffs for nodes that missed rounds."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Self

from flwr.app import ArrayRecord, RecordDict
from pydantic import Field, model_validator
from torch import Tensor

from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp.compressors.payload import dtype_name
from flwr_robustcomp.errors import ConfigurationError, WireError, require
from flwr_robustcomp.strategies.flower.stateful import arrays_in
from flwr_robustcomp.wire.downlink import Downlink
from flwr_robustcomp.wire.downlink.records import (
    NOTHING,
    Digest,
    Held,
    Names,
    Version,
    array_bytes,
    change_record,
    model_record,
    narrow_dtypes,
    read_snapshot,
    snapshot_record,
)
from flwr_robustcomp.wire.downlink.replica import Change, Replica, for_each_array
from flwr_robustcomp.wire.npy import record_of
from flwr_robustcomp.wire.typed_record import TypedRecord

__all__ = ["DeltaBuffer"]

_REPLICA, _CHANGES, _VERSION = "robustcomp.downlink.replica", "robustcomp.downlink.changes", "robustcomp.downlink.version"
"""Names of the checkpoint records with the nodes' shared model copy, its buffered diffs, and its version metadata."""


class DeltaBuffer:
    """The server's replica (the model copy shared with the nodes), with a buffer of its recent compressed diffs.

    The replica is version 0 until the first `advance`. The buffer holds ``downlink.keep`` diffs or, by default, as many as
    fit in the size of the cheapest whole model.
    """

    def __init__(self, downlink: Downlink) -> None:
        self.downlink = downlink
        self.replica = Replica.empty()
        self._changes: dict[int, ArrayRecord] = {}
        self._digests: dict[int, str] = {0: ""}
        self._model: OneSlot[ArrayRecord] = OneSlot()

    def __getstate__(self) -> dict[str, Any]:
        """Omit the cached dense copy of the model from a pickle; it is rebuilt on demand."""
        return vars(self) | {"_model": OneSlot()}

    @property
    def model(self) -> ArrayRecord:
        """The model that nodes train from: the global model as they rebuild it from diffs, in its original dtypes."""
        return self._model.get([self.replica], None, lambda: model_record(self.replica))

    @property
    def held(self) -> Held:
        """The version number and hash of the current model copy shared with the nodes."""
        return self.at(self.replica.version)

    def known(self, said: Held) -> int:
        """Return the model version that a node claims to hold; 0 if it is no longer buffered or the node's hash is wrong."""
        return said.version if self._digests.get(said.version) == said.digest else 0

    def made(self, said: Held) -> bool:
        """Whether a node's claimed model version and hash are plausible. Versions too old to check count as plausible."""
        return said.version <= self.replica.version and self._digests.get(said.version, said.digest) == said.digest

    def at(self, version: int) -> Held:
        """Return a model version's number and hash, or `NOTHING` if the diffs after it are no longer buffered."""
        return Held(version=version, digest=self._digests[version]) if version in self._digests else NOTHING

    def chain(self, base: Held) -> ArrayRecord | None:
        """Return the diffs that bring a node's model from version ``base`` up to date; None if they are not available."""
        versions = range(base.version + 1, self.replica.version + 1)
        if not self.replica.version or any(version not in self._changes for version in versions):
            return None
        return _joined(self._changes[version] for version in versions)

    def advance(self, model: Mapping[str, Tensor], step: float | None, whole: int) -> None:
        """Move the shared model copy towards ``model`` by one compressed diff, as a new version, unless they are equal.

        ``step`` is the largest recent step norm, if known, and scales the allowed error. ``whole`` is the size in bytes of the
        cheapest whole model, which bounds the buffer.
        """
        change, replica = self._change(model, step)
        if change:
            self._append(change, replica)
            self._forget(whole)

    def _append(self, change: Change, replica: Replica) -> None:
        self.replica = replica
        self._changes[replica.version] = change_record(change, replica.version)
        self._digests[replica.version] = self._digest_of(replica)

    def _digest_of(self, replica: Replica) -> str:
        return replica.digest

    def fits(self, model: Mapping[str, Tensor]) -> bool:
        """Whether a model has the array names, shapes and dtypes of the shared model copy; always true while that is empty."""
        known = self.replica
        same = [*model] == [*known.values] and all(
            (tensor.shape, dtype_name(tensor.dtype)) == (known.values[name].shape, known.dtypes[name])
            for name, tensor in model.items()
        )
        return same or not known.version

    def _change(self, model: Mapping[str, Tensor], step: float | None) -> tuple[Change, Replica]:
        """Return a compressed diff that moves the shared model copy towards ``model``, and the copy after it.

        It uses the coarsest compressor that brings the copy within ``downlink.lag * step`` of ``model``, or else the finest.
        ``step`` is the largest norm of recent model steps; None accepts the coarsest compressor.
        """
        version, buffers = self.replica.version + 1, self.downlink.uncompressed
        rungs = self.downlink.rungs if self.replica.version else (self.downlink.model,)
        for rung in rungs:
            compressor = None if rung is None else rung.for_round(version)
            change, replica, gap = self.replica.towards(model, for_each_array(model, compressor, buffers))
            if step is None or gap <= self.downlink.lag * step:
                break
        return change, replica

    def _forget(self, bound: int) -> None:
        """Evict the oldest diffs beyond ``downlink.keep`` or, if that is None, beyond ``bound`` bytes. The newest stays."""
        keep, total = self.downlink.keep, sum(map(array_bytes, self._changes.values()))
        while len(self._changes) > (1 if keep is None else keep) and (keep is not None or total > bound):
            oldest = min(self._changes)
            total -= array_bytes(self._changes.pop(oldest))
            del self._digests[oldest - 1]

    def save(self) -> RecordDict:
        """Return the shared model copy, its buffered diffs and each version's hash as records for a checkpoint."""
        every = _joined(self._changes.values())
        known, digests = tuple(self._digests), tuple(self._digests.values())
        kept = _Known(version=self.replica.version, dtypes=narrow_dtypes(self.replica), known=known, digests=digests)
        return RecordDict({_REPLICA: snapshot_record(self.replica), _CHANGES: every, _VERSION: kept.record()})

    def load(self, records: RecordDict) -> Self:
        """Return the buffer that `save` wrote, or an empty one without its records; `ConfigurationError` if malformed."""
        other = type(self)(self.downlink)
        if not any(name in records for name in (_REPLICA, _CHANGES, _VERSION)):
            return other
        try:
            kept = _Known.read(records.get(_VERSION))
            other.replica = read_snapshot(arrays_in(records, _REPLICA), kept.version, kept.dtypes)
            other._changes = _by_version(arrays_in(records, _CHANGES), kept)
        except WireError as error:
            raise ConfigurationError(f"the downlink in a checkpoint must be what a delta buffer saves: {error}") from error
        other._digests = dict(zip(kept.known, kept.digests, strict=True))
        return other


class _Known(TypedRecord):
    """Checkpoint metadata of the shared model copy: its version and dtypes, and the hashes of the buffered versions."""

    version: Version
    dtypes: Names
    known: Annotated[tuple[Version, ...], Field(strict=False)]
    digests: Annotated[tuple[Digest, ...], Field(strict=False)]

    @model_validator(mode="after")
    def _fit(self) -> Self:
        require(len(self.known) == len(self.digests), "digests", len(self.digests), f"{len(self.known)} of them")
        require(self.version in self.known, "version", self.version, "one with a digest")
        return self


def _joined(changes: Iterable[ArrayRecord]) -> ArrayRecord:
    return record_of(item for change in changes for item in change.items())


def _by_version(changes: ArrayRecord, kept: _Known) -> dict[int, ArrayRecord]:
    """Group a checkpoint's model diffs, named ``<version>:<array>``, by version; `WireError` if ``kept`` lacks a version."""
    by_version: dict[int, ArrayRecord] = {}
    for label, array in changes.items():
        number = label.partition(":")[0]
        if number not in map(str, kept.known):
            raise WireError(f"a change must be of a version that is known, got {label[:64]!r}")
        by_version.setdefault(int(number), ArrayRecord())[label] = array
    return by_version
