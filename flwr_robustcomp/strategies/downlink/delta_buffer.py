"""The server's replica, with its recent changes: nodes keep the first model exactly, then get diffs compressed by `Arraywise`.

All nodes must hold bit-identical copies (the replica), and a whole model is that replica in a lossless code. To shorten it, the
server may first have all nodes round the rows that the diffs have left inexact anyway. Frozen rows thus keep every bit.

With ``initial_arrays``, the first model is itself the first change. A new node then gets all changes, with references in the
place of the arrays that it has. What a node has decides only how its own messages are written, and never the replica.
"""

from __future__ import annotations

import functools
import math
import operator
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import compress
from typing import Annotated, Any, Literal, Self

import numpy as np
import numpy.typing as npt
from flwr.app import Array, ArrayRecord, RecordDict
from pydantic import Field, model_validator
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._internal.heap import is_huge
from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.arraywise.blocks import SMALL_ARRAY
from flwr_robustcomp.compressors.arraywise.folding import sampled_places
from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.compressors.coding.values import Values, as_tensor, as_view, distance
from flwr_robustcomp.compressors.packing.exact import (
    Fragility,
    fragility,
    is_decaying,
    moving_sums,
    same_values,
    size_beyond,
    unquantised_arrays,
)
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, dtype_name
from flwr_robustcomp.errors import ConfigurationError, WireError, require
from flwr_robustcomp.kernels.library import each_array
from flwr_robustcomp.ops.norms import vector_norm
from flwr_robustcomp.strategies.state import Arrays, Fields
from flwr_robustcomp.wire.downlink import Downlink
from flwr_robustcomp.wire.downlink.records import (
    NOTHING,
    Digest,
    Held,
    Names,
    Version,
    array_bytes,
    change_record,
    read_reference,
    read_snapshot,
    reference_digests,
    snapshot_record,
    stored_of,
    whole_array,
    write_reference,
)
from flwr_robustcomp.wire.downlink.replica import Change, Replica, Rounded, fingerprint
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.npy import record_of
from flwr_robustcomp.wire.rounded import as_rows, nearest
from flwr_robustcomp.wire.typed_record import TypedRecord

RoundedRows = Mapping[str, Mask]
"""The rows to round, by the names of the arrays that have any."""

_ROUNDED_BYTES = 1.25
"""The bytes that a rounded weight takes in a whole model, roughly."""

_HEADER_BYTES = 128
"""The bytes of a dense Array's header."""

_EXACT_SHARE = 1 / 32
"""When the model is rounded for sending, its smallest arrays stay exact, up to this fraction of all weights in total."""

_SENT_SHARE = 1 / 256
"""The smallest initial arrays are always sent, up to this fraction of all weights, so that a new head costs no exchange."""

_CLOSE_TO_WEIGHTS = 1 / 128
"""The copy of a paused array gets diffs until its error is at most this share of its norm, which rounding also keeps."""

_CLOSE_TO_LAG = 1 / 4
"""It also gets them until the errors of all paused arrays take at most this share of the error that ``lag`` allows."""

_REPLICA = "robustcomp.downlink.replica"
_CHANGES = "robustcomp.downlink.changes"
_VERSION = "robustcomp.downlink.version"
"""Names of the checkpoint records with the replica, its buffered changes, and the hashes of their versions."""

_REFERENCES = "robustcomp.downlink.references"
"""Name of the checkpoint record with the references that can stand for Arrays of the kept changes."""

_CHECKSUMS = "robustcomp.downlink.checksums"
"""Name of the checkpoint record with the downlink's array checksums and rounding state."""

_UNFOLDED = (
    "\t> this change of the model travels at %g bits, because fewer would leave the nodes too far behind. Later ones may too "
    "(docs/reference/codec.md#when-the-server-uses-more-bits)"
)


class _Checksums(TypedRecord):
    """The downlink's state: a hash of each model array, which arrays may be compressed, and when it last rounded."""

    format: Literal[3] = 3
    arrays: Annotated[tuple[int, ...], Field(strict=False)] = ()
    lossy: Names = ()
    changed_at: Annotated[tuple[Version, ...], Field(strict=False)] = ()  # the last version that changed each array
    decaying: Names = ()  # found to hold moving sums, and exact from then on
    signs: Annotated[tuple[Literal[-1, 0, 1], ...], Field(strict=False)] = ()  # of the last change, in `sampled_change`
    gap: float = 0.0  # ||w - v||
    rounded_at: Version = 0  # the last version that was rounded


class _Known(TypedRecord):
    """Checkpoint metadata of the replica: its version, and the hashes of the buffered versions."""

    version: Version
    known: Annotated[tuple[Version, ...], Field(strict=False)]
    digests: Annotated[tuple[Digest, ...], Field(strict=False)]

    @model_validator(mode="after")
    def _fit(self) -> Self:
        require(len(self.known) == len(self.digests), "digests", len(self.digests), f"{len(self.known)} of them")
        require(self.version in self.known, "version", self.version, "one with a digest")
        return self


class DeltaBuffer:
    """The server's replica (the model as the nodes hold it), with a buffer of its recent compressed diffs.

    The replica is version 0 until the first `follow`. The buffer holds at most ``downlink.keep`` diffs or, by default, as many
    as fit in the size of the dense model.

    Small arrays always equal the global model's. So do all trained arrays after a step that is too large to compress well.

    An array that the last step left unchanged is *frozen* if its copy is exact, and then stays so. Otherwise it has trained
    before and is *paused*: it gets further diffs until its copy is close, then none.
    """

    def __init__(self, downlink: Downlink) -> None:
        self.downlink = downlink
        self.replica = Replica.empty()
        self._changes: dict[int, ArrayRecord] = {}
        self._digests: dict[int, str] = {0: ""}
        self._checksums = _Checksums()
        self._model: OneSlot[ArrayRecord] = OneSlot()
        self._references: Mapping[str, Array] = {}  # by the label of the Array that each can stand for, ``<version>:<name>``
        self._uncoded: Mapping[str, wire.npy.Stored] = {}  # the initial arrays, by label, that no node has needed so far
        self._has_unfolded = False  # whether a change has not fitted into the subspace

    def __getstate__(self) -> dict[str, Any]:
        """Omit the cached dense copy of the model from a pickle; it is rebuilt on demand."""
        return vars(self) | {"_model": OneSlot()}

    @property
    def model(self) -> ArrayRecord:
        """The model that nodes train from: the global model as they rebuild it from diffs, in its original dtypes."""
        return self._model.get([self.replica], None, lambda: snapshot_record(self.replica))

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

    def fits(self, model: Mapping[str, Tensor]) -> bool:
        """Whether a model has the array names, shapes and dtypes of the replica; always true while that is empty."""
        ours = [(name, values.shape, dtype_name(values.dtype)) for name, values in self.replica.values.items()]
        theirs = [(name, tuple(tensor.shape), dtype_name(tensor.dtype)) for name, tensor in model.items()]
        return ours == theirs or not self.replica.version

    def _note(self, **fields: object) -> None:
        self._checksums = self._checksums.model_copy(update=fields)

    @property
    def age(self) -> int:
        """The number of versions since the shared model copy was last rounded to about ten bits per weight."""
        return self.replica.version - self._checksums.rounded_at

    def follow(
        self,
        dense: wire.npy.DenseModel,
        step: float | None,
        whole: int,
        in_use: Collection[int],
        first_choice: Mapping[str, Arraywise],
    ) -> None:
        """Move the replica towards a ``dense`` model if that changed, and drop the diffs that no node needs.

        ``in_use`` lists the versions that nodes hold. ``step`` is the largest recent step norm, which scales the allowed error.
        ``whole`` bounds the buffer of diffs, in bytes. ``first_choice`` has the compressors to try first, by array name.
        """
        model = dense.tensors
        checksums = tuple(each_array(lambda name: fingerprint(model[name]), model).values())
        unchanged = map(operator.eq, checksums, self._checksums.arrays)
        resting = set(compress(model, unchanged))
        if len(resting) == len(model):
            return
        if 1 not in self._changes or is_huge(self._uncoded_bytes):
            self._uncoded = {}
        if self.replica.version:
            before = self.replica
        else:
            before = Replica.of(0, model)
        stopped = resting.intersection(self._checksums.lossy)
        paused = {name for name in stopped if not same_values(as_view(model[name]), before.values[name])}
        close = self._close_copies({name: model[name] for name in model if name in paused}, step)
        resting -= paused
        lossy = [*self._lossy(dense, before, resting.union(close)), *close]
        self._note(arrays=checksums, lossy=tuple(lossy))
        self._note_decaying({name: model[name] for name in model if name not in resting}, before)
        usable = (self._digests.keys() - {0}).intersection(in_use)
        if not usable:
            self._begin_anew(model, before)
            return
        copies = {name: as_tensor(before.values[name]).to(model[name].dtype) for name in close}
        change, replica = self._change({**model, **copies}, step, first_choice)
        if change:
            self._append(change, replica)
            self._forget(whole - self._uncoded_bytes)
        self._note(gap=math.hypot(self._checksums.gap, *close.values()))
        for version in [version for version in self._changes if version < min(usable)]:  # one spare, for unsaved states
            del self._changes[version], self._digests[version - 1]

    def _begin_anew(self, model: Mapping[str, Tensor], before: Replica) -> None:
        """Make the model the replica, because no node could use a diff, and round the rows that have moved since ``before``."""
        changed = list(model)
        if before.version:
            copies = before.arrays
            changed = [
                name for name, now in zip(model, self._checksums.arrays, strict=True) if fingerprint(copies[name]) != now
            ]
        self.replica = Replica.of(before.version + 1, model)
        self._changes = {}
        self._digests = {self.replica.version: self.replica.digest}
        self._note_changes(changed)
        self._note(gap=0.0)
        if before.version and (rows := self.inexact_rows(before.arrays)):
            self.round(rows, model)

    def _append(self, change: Change, replica: Replica) -> None:
        self.replica = replica
        self._changes[replica.version] = change_record(change, replica.version)
        self._digests[replica.version] = replica.digest
        self._note_changes(change)

    def _note_changes(self, names: Iterable[str]) -> None:
        versions = self._changed_at | dict.fromkeys(names, self.replica.version)
        self._note(changed_at=tuple(versions.values()))

    @property
    def _changed_at(self) -> dict[str, int]:
        return dict(zip(self.replica.values, self._checksums.changed_at, strict=False))  # empty before the first model

    def changed_since(self, version: int) -> list[str]:
        """Return the names of the arrays that a node lacks if it holds a ``version``, however old."""
        return [name for name, changed_at in self._changed_at.items() if changed_at > version]

    def _close_copies(self, paused: Mapping[str, Tensor], step: float | None) -> dict[str, float]:
        """Return the errors, by name, of the ``paused`` arrays whose copies are so close that they need no further diff."""
        errors = {}
        for name, tensor in paused.items():
            limit = _CLOSE_TO_WEIGHTS * vector_norm(tensor, 2)
            if step is not None:
                limit = min(limit, _CLOSE_TO_LAG * self.downlink.lag * step / math.sqrt(len(paused)))
            error = _gap(as_view(tensor), self.replica.values[name])
            if error <= limit:
                errors[name] = error
        return errors

    def _lossy(self, model: wire.npy.DenseModel, before: Replica, resting: Collection[str]) -> list[str]:
        """Return the names of the arrays that may get a compressed diff.

        The others are the ``resting`` ones, the buffers, small ones, and those that the noise could ruin, which is taken for
        granted of the decaying ones.
        """
        floating = {name: values for name, values in model.views.items() if dtype_name(values.dtype) in DTYPE_NAMES}
        shapes = {name: values.shape for name, values in floating.items()}

        def fragile(name: str) -> Fragility:
            if name in self._checksums.decaying:
                return Fragility.ENTRIES
            old, new = before.values[name], floating[name]
            verdict = fragility(old, new, self.downlink.bits)
            if verdict and not (old.any() or new.any()):  # a layer that begins at zero says nothing of others of its shape
                return Fragility.NONE
            return verdict

        moved = shapes.keys() - resting
        large = moved - unquantised_arrays(shapes, moved, lambda _: Fragility.NONE)
        if not large:
            return []
        verdicts = each_array(fragile, {name: values for name, values in floating.items() if name in large})
        lossy = large - unquantised_arrays(shapes, moved, verdicts.__getitem__)
        if patterns := self.downlink.uncompressed:
            lossy -= {name for name in lossy if any(fnmatchcase(name, pattern) for pattern in patterns)}
            lossy -= model.roles.statistics
            lossy -= model.roles.masks(lossy)
        return [name for name in shapes if name in lossy]

    def note_step(self, before: Mapping[str, Tensor], after: ArrayRecord) -> None:
        """Remember the moving sums that a round's step reveals. In a diff, the last diff's noise would hide their decay."""
        floating = {name: tuple(x.shape) for name, x in before.items() if x.is_floating_point() and name in after}
        shapes = {name: shape for name, shape in floating.items() if tuple(after[name].shape) == shape}
        values = functools.cache(lambda name: (as_view(before[name]), wire.npy.read_floats(after[name]).view))
        known = self._checksums.decaying
        self._note(decaying=(*known, *sorted(moving_sums(shapes, values, self.downlink.bits).difference(known))))

    def _note_decaying(self, model: Mapping[str, Tensor], before: Replica) -> None:
        """Remember the large arrays that are sent exactly, and whose entries decay into the noise.

        A codebook's mean over the nodes has few idle codes at times. The noise of one diff would then hide the next ones.
        """
        checksums = self._checksums
        decided = {*checksums.lossy, *checksums.decaying}
        large = [name for name, x in model.items() if name not in decided and x.is_floating_point() and x.numel() > SMALL_ARRAY]
        decaying = [name for name in large if is_decaying(before.values[name], as_view(model[name]), self.downlink.bits)]
        self._note(decaying=(*checksums.decaying, *decaying))

    def begin_with_model(self) -> None:
        """Keep the first model as the change from version 0, with references to its large arrays.

        Until a node or a checkpoint needs an array, the change has its reference, and its values are those that the app holds.
        """
        self._digests = {0: "", **self._digests}
        replica = self.replica
        initial = {f"1:{name}": stored_of(values) for name, values in replica.values.items()}
        large = size_beyond([values.size for values in replica.values.values()], _SENT_SHARE)
        referred = {label: stored.entries for label, stored in initial.items() if stored.entries.size >= large}
        self._references = each_array(lambda label: write_reference(initial[label]), referred)
        self._uncoded = initial
        arrays = {**self._references, **self._code(initial.keys() - referred.keys())}
        self._changes = {1: record_of((label, arrays[label]) for label in initial)}

    @property
    def _uncoded_bytes(self) -> int:
        return sum(stored.entries.nbytes for stored in self._uncoded.values())

    def _forget(self, bound: int) -> None:
        """Evict the oldest diffs beyond ``downlink.keep`` or, if that is None, beyond ``bound`` bytes. The newest stays."""
        keep = self.downlink.keep
        total = sum(map(array_bytes, self._changes.values()))
        while len(self._changes) > (keep or 1) and (keep is not None or total > bound):
            oldest = min(self._changes)
            total -= array_bytes(self._changes.pop(oldest))
            del self._digests[oldest - 1]

    def _code(self, labels: Collection[str]) -> dict[str, Array]:
        """Return the Arrays of those initial arrays among the ``labels`` that are not coded yet, and let go of their values."""
        initial = self._uncoded
        needed = {label: stored.view for label, stored in initial.items() if label in labels}
        self._uncoded = {label: stored for label, stored in initial.items() if label not in needed}
        return each_array(lambda label: whole_array(needed[label]), needed)

    def referring(self, chain: ArrayRecord, lacks: Collection[str]) -> ArrayRecord | None:
        """Return changes with references in the place of initial arrays, except for the digests that a node ``lacks``.

        Return None if such an array is gone, because the first model was huge.
        """
        usable = {label: a for label, a in self._references.items() if label in chain and read_reference(a) not in lacks}
        coded = self._code(chain.keys() - usable.keys())
        if coded:
            self._changes[1].update(coded)
        if usable or coded:
            chain = record_of({**chain, **coded, **usable}.items())
        if lacks and any(digest in lacks for digest in reference_digests(chain).values()):
            return None
        return chain

    def _change(
        self, model: Mapping[str, Tensor], step: float | None, first_choice: Mapping[str, Arraywise]
    ) -> tuple[Change, Replica]:
        """Return the coarsest diff that brings the replica close enough to ``model``, and the replica after it."""
        rotation = 2**32 - 1 - self.replica.version  # none of the uplink's
        for compressors in self._candidates(first_choice, moves_on=self._moves_on(model)):
            prepared = {name: compressor.for_round(rotation) for name, compressor in compressors.items()}
            change, replica, gap = self.replica.towards(model, prepared)
            if step is None or gap <= self.downlink.lag * (step + self._checksums.gap):  # rounding may exceed many steps
                break
            del change, replica  # before the next ones take as much memory
        else:
            change, replica, gap = self.replica.towards(model, {})
        self._note(gap=0.0 if step is None else gap)
        return change, replica

    def _moves_on(self, model: Mapping[str, Tensor]) -> bool:
        """Note the direction of the change towards ``model``, and return whether it continues the last one."""
        last_signs = self._checksums.signs
        change = sampled_change(model, self.replica.values, set(self._checksums.lossy))
        self._note(signs=signs_of(change))
        return continues(change, last_signs)

    def _candidates(self, first_choice: Mapping[str, Arraywise], *, moves_on: bool) -> Iterator[dict[str, Arraywise]]:
        """Yield the compressors of the lossy arrays, by name: the ``first_choice``, and then from the coarsest to the finest.

        A folded choice projects the difference onto the subspace of the last step. What lies outside waits for a later one.
        While the model ``moves_on``, a difference keeps its length, except at one bit, whose error would then hardly shrink.
        """
        lossy = self._checksums.lossy
        compressors = [each if moves_on and each.planes > 1 else each.for_feedback() for each in self.downlink.compressors]
        if first_choice:
            yield {name: first_choice.get(name, compressors[0]) for name in lossy}
        if any(compressor.folds > 1 for compressor in first_choice.values()):
            if not self._has_unfolded:
                LOG.info(_UNFOLDED, self.downlink.bits)
            self._has_unfolded = True
        for compressor in compressors:
            yield dict.fromkeys(lossy, compressor)

    def inexact_rows(self, model: Mapping[str, Tensor]) -> RoundedRows:
        """Return the rows that may be rounded: those of large, lossy arrays in which the replica differs from ``model``."""
        if self.downlink.exact:
            return {}
        values = self.replica.values
        lossy = self._checksums.lossy
        large = size_beyond([values[name].size for name in lossy], _EXACT_SHARE)
        candidates = {name: values[name] for name in lossy if values[name].size >= large}

        def rows_of(name: str) -> Mask | None:
            rows = np.asarray(as_rows(values[name] != as_view(model[name])).any(axis=1))
            return rows if rows.any() and _is_roundable(values[name]) else None

        return {name: rows for name, rows in each_array(rows_of, candidates).items() if rows is not None}

    def whole_size(self, name: str, rounded: RoundedRows) -> int:
        """Estimate the bytes of an array in a whole model. Exact rows count as dense, as they do in a change."""
        values = self.replica.values[name]
        share = float(rounded[name].mean()) if name in rounded else 0.0
        return _HEADER_BYTES + round(share * _ROUNDED_BYTES * values.size + (1 - share) * values.nbytes)

    def whole(self, names: Iterable[str]) -> dict[str, Array]:
        """Serialise some arrays of the shared model copy without loss."""
        values = {name: self.replica.values[name] for name in names}
        return each_array(lambda name: whole_array(values[name]), values)

    def round(self, rows: RoundedRows, model: Mapping[str, Tensor]) -> None:
        """Round some ``rows`` of the nodes' model copy, as a new version, and store that copy's distance to ``model``."""
        values = self.replica.values
        rooms = {name: np.empty_like(values[name], order="C") for name in rows}  # by this thread, as in `Replica.towards`
        rounded = each_array(lambda name: nearest(values[name], rows[name], rooms[name]), rooms)
        replica = self.replica.after(rounded)
        self._append({name: Rounded(rounded[name], rows[name]) for name in rows}, replica)
        lossy = {name: model[name] for name in self._checksums.lossy}
        gap = math.hypot(*each_array(lambda name: _gap(as_view(model[name]), replica.values[name]), lossy).values())
        self._note(rounded_at=replica.version, gap=gap)

    def save(self) -> RecordDict:
        """Return the shared model copy, its recent diffs and its rounding state as records for a checkpoint."""
        if 1 in self._changes:
            self._changes[1].update(self._code(self._uncoded))
        known = _Known(version=self.replica.version, known=tuple(self._digests), digests=tuple(self._digests.values()))
        state = RecordDict({_REPLICA: snapshot_record(self.replica), _CHANGES: _joined(self._changes.values())})
        state[_VERSION] = known.record()
        state[_CHECKSUMS] = self._checksums.record()
        if self._references:
            state[_REFERENCES] = record_of(self._references.items())
        return state

    def load(self, records: RecordDict) -> DeltaBuffer:
        """Return the buffer that `save` wrote, or an empty one without its records; `ConfigurationError` if malformed."""
        other = DeltaBuffer(self.downlink)
        other._checksums = Fields(_CHECKSUMS).read(records, _Checksums) or _Checksums()
        if not any(name in records for name in (_REPLICA, _CHANGES, _VERSION)):
            return other
        try:
            kept = _Known.read(records.get(_VERSION))
            other.replica = read_snapshot(_arrays_in(records, _REPLICA), kept.version)
            other._changes = _by_version(_arrays_in(records, _CHANGES), kept)
        except WireError as error:
            raise ConfigurationError(f"the downlink in a checkpoint must be what a delta buffer saves: {error}") from error
        other._digests = dict(zip(kept.known, kept.digests, strict=True))
        if self.downlink.initial_arrays and _REFERENCES in records:
            other._references = dict(_arrays_in(records, _REFERENCES))
        return other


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


def _gap(values: Values, copy: Values) -> float:
    """Return the distance between an array and the nodes' ``copy``. An array with NaN or infinity travels exactly."""
    gap = distance(values, copy)
    return 0.0 if math.isnan(gap) else gap


def _is_roundable(values: Values) -> bool:
    """Whether an array has a non-integer value, and a largest magnitude that is safe from overflow and underflow."""
    largest = vector_norm(as_tensor(values), math.inf)
    limit = 6e4 if values.dtype == np.float16 else 1e30
    if not 1e-30 < largest < limit:
        return False
    return any((part != np.rint(part)).any() for part in (values.flat[:64], values))  # the first entries settle most arrays


# -- the direction of a change, on a fixed sample of the weights ---------------------------------------------------------


@np.errstate(over="ignore", invalid="ignore")
def sampled_change(
    model: Mapping[str, Tensor], replica: Mapping[str, Values], lossy: Collection[str]
) -> npt.NDArray[np.float64]:
    """Return the model minus the replica in the sampled weights; zeros outside the ``lossy`` arrays."""
    total = sum(tensor.numel() for tensor in model.values())
    sample_size = len(sampled_places(total))
    parts = []
    for name, tensor in model.items():
        count = sample_size * tensor.numel() // total
        part = np.zeros(count)
        if count and name in lossy:
            places = sampled_places(tensor.numel())[:count]
            part = as_view(tensor).take(places).astype(np.float64) - replica[name].take(places).astype(np.float64)
        parts.append(part)
    return np.nan_to_num(np.concatenate(parts), posinf=0, neginf=0)


def signs_of(change: npt.NDArray[np.float64]) -> tuple[int, ...]:
    """Return what `continues` needs to know of a sampled change; nothing if it is zero."""
    if not change.any():
        return ()
    return tuple(np.sign(change).astype(int).tolist())


def continues(change: npt.NDArray[np.float64], last_signs: Sequence[int]) -> bool:
    """Whether a sampled change points the way of the last one. The first does not.

    The scale with the least error shortens each change by an eighth at two bits, so the replica trails a model that moves on.
    That delay sends a GAN in circles. But where local training converges within a round, the nodes undo the replica's error
    themselves, and changes of full length would let it grow. Such a change opposes the last one.
    """
    if len(last_signs) != len(change):
        return False
    return math.fsum(change * np.array(last_signs) / len(change)) > 0


def _arrays_in(records: RecordDict, name: str) -> ArrayRecord:
    arrays = Arrays(name).read(records)
    if arrays is None:
        raise WireError(f"{name!r} is missing")
    return arrays
