"""The default downlink: nodes keep a rounded model (about ten bits per weight), then get diffs compressed by `Arraywise`.

All nodes must hold bit-identical copies (the replica), but the diffs gradually restore full precision. So when a new node gets
a rounded model, the server tells all others to round their copies too. That instruction costs one byte per array.

With ``initial_arrays``, the first model is itself the first change. A new node then gets all changes, with references in the
place of the arrays that it has. What a node has decides only how its own messages are written, and never the replica.
"""

from __future__ import annotations

import functools
import math
import operator
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import compress
from typing import Annotated, Literal, Self, cast

import numpy as np
import numpy.typing as npt
from flwr.app import Array, ArrayRecord, RecordDict
from pydantic import Field
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._internal.heap import is_huge
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.arraywise.blocks import SMALL_ARRAY
from flwr_robustcomp.compressors.arraywise.folding import sampled_places
from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.compressors.coding.values import Values, as_tensor, as_view, distance
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.compressors.packing.exact import is_decaying, moving_sums, same_values, size_beyond
from flwr_robustcomp.compressors.payload import dtype_name
from flwr_robustcomp.kernels.library import each_array
from flwr_robustcomp.strategies.downlink.delta_buffer import DeltaBuffer
from flwr_robustcomp.strategies.flower.stateful import arrays_in
from flwr_robustcomp.wire.downlink.records import (
    Names,
    Version,
    change_record,
    read_reference,
    reference_digests,
    write_reference,
)
from flwr_robustcomp.wire.downlink.replica import Change, IdleRows, Replaced, Replica, fingerprint, lossy_arrays
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.npy import record_of
from flwr_robustcomp.wire.rounded import Kind, nearest
from flwr_robustcomp.wire.typed_record import TypedRecord

__all__ = ["NegotiatedDeltaBuffer", "continues", "rounded_size", "sampled_change", "signs_of"]

_EXACT_SHARE = 1 / 32
"""When the model is rounded for sending, its smallest arrays stay exact, up to this fraction of all weights in total."""

_SENT_SHARE = 1 / 256
"""The smallest initial arrays are always sent, up to this fraction of all weights, so that a new head costs no exchange."""

_CLOSE_TO_WEIGHTS = 1 / 128
"""The copy of a paused array gets diffs until its error is at most this share of its norm, which rounding also keeps."""

_CLOSE_TO_LAG = 1 / 4
"""It also gets them until the errors of all paused arrays take at most this share of the error that ``lag`` allows."""

_REFERENCES = "robustcomp.downlink.references"
"""Name of the checkpoint record with the references that can stand for Arrays of the kept changes."""

_CHECKSUMS = "robustcomp.downlink.checksums"
"""Name of the checkpoint record with the default downlink's array checksums and rounding state."""

_UNFOLDED = (
    "\t> this change of the model travels at %g bits, because fewer would leave the nodes too far behind. Later ones may too "
    "(docs/reference/codec.md#when-the-server-uses-more-bits)"
)


class _Checksums(TypedRecord):
    """The default downlink's state: a hash of each model array, which arrays may be compressed, and when it last rounded."""

    format: Literal[2] = 2
    arrays: Annotated[tuple[int, ...], Field(strict=False)] = ()
    lossy: Names = ()
    frozen: Names = ()  # unchanged by the last step, held exact or rounded, and safe to round
    frozen_rounded: bool = False  # whether the nodes hold them rounded
    decaying: Names = ()  # found to hold moving sums, and exact from then on
    signs: Annotated[tuple[Literal[-1, 0, 1], ...], Field(strict=False)] = ()  # of the last change, in `sampled_change`
    gap: float = 0.0  # ||w - v||
    rounded_at: Version = 0  # the last version that was rounded


_NO_CHECKSUMS = _Checksums()


class NegotiatedDeltaBuffer(DeltaBuffer):
    """The default downlink's copy of the model as the nodes hold it, with a buffer of its recent compressed diffs.

    Small arrays always equal the global model's. So do all trained arrays after a step that is too large to compress well.

    An array that the last step left unchanged is *frozen* if its copy is exact or rounded. It then never gets the noise of a
    compressed diff. Otherwise it has trained before and is *paused*: it gets further diffs until its copy is close, then none.
    """

    first_choice: Mapping[str, Arraywise] = {}  # the compressors that a change tries before the rungs, by array name
    _checksums = _NO_CHECKSUMS
    _references: Mapping[str, Array] = {}  # by the label of the Array that each can stand for, ``<version>:<name>``
    _uncoded: Mapping[str, Replaced] = {}  # the initial arrays, by label, that no node has needed so far
    _has_unfolded = False  # whether a change has not fitted into the subspace

    def _note(self, **fields: object) -> None:
        self._checksums = self._checksums.model_copy(update=fields)

    @property
    def age(self) -> int:
        """The number of versions since the shared model copy was last rounded to about ten bits per weight."""
        return self.replica.version - self._checksums.rounded_at

    @property
    def was_rounded(self) -> bool:
        """Whether the shared model copy has ever been rounded to about ten bits per weight."""
        return self._checksums.rounded_at > 0

    @property
    def exact_frozen(self) -> Collection[str]:
        """The names of the frozen arrays that the nodes hold exactly, and that a whole model may round."""
        if self._checksums.frozen_rounded:
            return ()
        return self._checksums.frozen

    def follow(
        self,
        model: Mapping[str, Tensor],
        step: float | None,
        whole: int,
        in_use: Collection[int],
        *,
        settled: bool = True,
    ) -> None:
        """Move the shared model copy towards ``model`` if that changed, and drop the diffs that no node needs.

        ``in_use`` lists the versions that nodes hold. ``step`` is the largest recent step norm, which scales the allowed error.
        ``whole`` bounds the buffer of diffs, in bytes. Rounded frozen arrays become exact only if the federation has
        ``settled``, because the next newcomer would have them rounded again.
        """
        checksums = tuple(each_array(lambda name: fingerprint(model[name]), model).values())
        unchanged = map(operator.eq, checksums, self._checksums.arrays)
        resting = set(compress(model, unchanged))
        if len(resting) == len(model):
            return
        if 1 not in self._changes or is_huge(sum(part.values.nbytes for part in self._uncoded.values())):
            self._uncoded = {}
        if self.replica.version:
            before = self.replica
        else:
            before = Replica.of(0, model)
        paused = {name for name in resting.intersection(self._checksums.lossy) if _has_noise(model[name], before.values[name])}
        close = self._close_copies({name: model[name] for name in model if name in paused}, step)
        resting -= paused
        lossy = [*self._lossy(model, before, resting.union(close)), *close]
        frozen = []
        if resting:
            frozen = [name for name in self._lossy(model, before, ()) if name in resting]
        self._note(arrays=checksums, lossy=tuple(lossy), frozen=tuple(frozen), frozen_rounded=False)
        self._note_decaying(model, before)
        usable = (self._digests.keys() - {0}).intersection(in_use)
        if not usable:
            self.replica = Replica.of(self.replica.version + 1, model)
            self._changes = {}
            self._digests = {self.replica.version: self._digest_of(self.replica)}
            self._note(gap=0.0)
            return
        kept = []
        if not settled and self.was_rounded:
            kept = [name for name in frozen if same_values(nearest(as_view(model[name])), before.values[name])]
            self._note(frozen_rounded=bool(kept))
        copies = {name: as_tensor(before.values[name]).to(model[name].dtype) for name in (*kept, *close)}
        self.advance({**model, **copies}, step, whole)
        self._note(gap=math.hypot(self._checksums.gap, *close.values()))
        self._refer_to_frozen()
        for version in [version for version in self._changes if version < min(usable)]:  # one spare, for unsaved states
            del self._changes[version], self._digests[version - 1]

    def _digest_of(self, replica: Replica) -> str:
        return replica.fast_digest

    def _close_copies(self, paused: Mapping[str, Tensor], step: float | None) -> dict[str, float]:
        """Return the errors, by name, of the ``paused`` arrays whose copies are so close that they need no further diff."""
        errors = {}
        idle = self._idle_rows(paused)
        for name, tensor in paused.items():
            limit = _CLOSE_TO_WEIGHTS * vector_norm(tensor, 2)
            if step is not None:
                limit = min(limit, _CLOSE_TO_LAG * self.downlink.lag * step / math.sqrt(len(paused)))
            error = _gap(self.replica.aim(name, tensor, idle.get(name)), self.replica.values[name])
            if error <= limit:
                errors[name] = error
        return errors

    def _idle_rows(self, arrays: Mapping[str, Tensor]) -> IdleRows:
        """Return the rows of some arrays that need no compressed diff."""
        if not self.was_rounded:
            return {}
        masks = each_array(lambda name: _untrained_rows(as_view(arrays[name]), self.replica.values[name]), arrays)
        return {name: mask for name, mask in masks.items() if mask is not None}

    @property
    def _bits(self) -> int:
        """The bits of the coarsest diff that is not folded."""
        return cast("Arraywise", self.downlink.rungs[0]).planes

    def _lossy(self, model: Mapping[str, Tensor], before: Replica, resting: Collection[str]) -> list[str]:
        """Return the names of the arrays that bear the noise of a compressed diff, except the ``resting`` ones."""
        return lossy_arrays(model, before, self.downlink.uncompressed, resting, self._bits, self._checksums.decaying)

    def note_step(self, before: Mapping[str, Tensor], after: ArrayRecord) -> None:
        """Remember the moving sums that a round's step reveals. In a diff, the last diff's noise would hide their decay."""
        floating = {name: tuple(x.shape) for name, x in before.items() if x.is_floating_point() and name in after}
        shapes = {name: shape for name, shape in floating.items() if tuple(after[name].shape) == shape}
        values = functools.cache(lambda name: (as_view(before[name]), wire.npy.read_floats(after[name]).view))
        known = self._checksums.decaying
        self._note(decaying=(*known, *sorted(moving_sums(shapes, values, self._bits).difference(known))))

    def _note_decaying(self, model: Mapping[str, Tensor], before: Replica) -> None:
        """Remember the large arrays that are sent exactly, and whose entries decay into the noise.

        A codebook's mean over the nodes has few idle codes at times. The noise of one diff would then hide the next ones.
        """
        checksums = self._checksums
        decided = {*checksums.lossy, *checksums.frozen, *checksums.decaying}
        large = [name for name, x in model.items() if name not in decided and x.is_floating_point() and x.numel() > SMALL_ARRAY]
        decaying = [name for name in large if is_decaying(before.values[name], as_view(model[name]), self._bits)]
        self._note(decaying=(*checksums.decaying, *decaying))

    def begin_with_model(self, model: Mapping[str, Tensor]) -> None:
        """Keep the first model as the change from version 0, with references to its large arrays.

        That change holds rounded values, and a reference stands for exact ones. The next change rounds both to the same. Until
        a node or a checkpoint needs an array, the change has its reference, and its values are those that the app holds.
        """
        names = self.roundable()
        self._digests = {0: "", **self._digests}
        sizes = {name: values.size for name, values in self.replica.values.items()}
        large = size_beyond(sizes.values(), _SENT_SHARE)
        referred = {name: values for name, values in self.replica.values.items() if values.size >= large}
        self._references = {f"1:{name}": array for name, array in each_array(self._reference_to, referred).items()}
        self._uncoded = {f"1:{name}": part for name, part in self._replacements(names).items()}
        arrays = {**self._references, **self._code(self._uncoded.keys() - self._references.keys())}
        self._changes = {1: record_of((f"1:{name}", arrays[f"1:{name}"]) for name in sizes)}
        if names:
            self.round(names, model)

    def _forget(self, bound: int) -> None:
        super()._forget(bound - sum(rounded_size(part.values.size) for part in self._uncoded.values()))

    def _code(self, labels: Collection[str]) -> ArrayRecord:
        """Return the Arrays of those initial arrays among the ``labels`` that are not coded yet, and let go of their values."""
        parts = {label: part for label, part in self._uncoded.items() if label in labels}
        self._uncoded = {label: part for label, part in self._uncoded.items() if label not in parts}
        return change_record(parts)

    def _reference_to(self, name: str) -> Array:
        return write_reference(wire.npy.Stored.of(self.replica.values[name], self.replica.dtypes[name]))

    def _refer_to_frozen(self) -> None:
        """Add references for the frozen arrays to which the last change gives their initial values back."""
        version = self.replica.version
        for name in self._checksums.frozen:
            initial = self._references.get(f"1:{name}")
            label = f"{version}:{name}"
            if initial is None or label not in self._changes.get(version, ()):
                continue
            if wire.same_bytes(self._reference_to(name), initial):
                self._references = {**self._references, label: initial}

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

    def _change(self, model: Mapping[str, Tensor], step: float | None) -> tuple[Change, Replica]:
        idle = self._idle_rows({name: model[name] for name in self._checksums.lossy})
        rotation = 2**32 - 1 - self.replica.version  # none of the uplink's
        for compressors in self._rungs(moves_on=self._moves_on(model, idle)):
            prepared = {name: compressor.for_round(rotation) for name, compressor in compressors.items()}
            change, replica, gap = self.replica.towards(model, prepared, idle)
            if step is None or gap <= self.downlink.lag * (step + self._checksums.gap):  # rounding may exceed many steps
                break
            del change, replica  # before the next ones take as much memory
        else:
            change, replica, gap = self.replica.towards(model, {})
        self._note(gap=0.0 if step is None else gap)
        if self.was_rounded:
            change.update(self._rests(change, replica))
        return change, replica

    def _moves_on(self, model: Mapping[str, Tensor], idle: IdleRows) -> bool:
        """Note the direction of the change towards ``model``, and return whether it continues the last one."""
        last_signs = self._checksums.signs
        change = sampled_change(model, self.replica.values, set(self._checksums.lossy), idle)
        self._note(signs=signs_of(change))
        return continues(change, last_signs)

    def _rungs(self, *, moves_on: bool) -> Iterator[dict[str, Arraywise]]:
        """Yield the compressors of the lossy arrays, by name: the `first_choice`, and then from the coarsest to the finest.

        A folded choice projects the difference onto the subspace of the last step. What lies outside waits for a later one.
        While the model ``moves_on``, a difference keeps its length, except at one bit, whose error would then hardly shrink.
        """
        lossy = self._checksums.lossy
        rungs = cast("Sequence[Arraywise]", self.downlink.rungs)
        rungs = [rung if moves_on and rung.planes > 1 else rung.for_feedback() for rung in rungs]
        if self.first_choice:
            yield {name: self.first_choice.get(name, rungs[0]) for name in lossy}
        if any(compressor.folds > 1 for compressor in self.first_choice.values()):
            if not self._has_unfolded:
                LOG.info(_UNFOLDED, rungs[0].bits)
            self._has_unfolded = True
        for rung in rungs:
            yield dict.fromkeys(lossy, rung)

    def _rests(self, change: Change, new: Replica) -> Change:
        """Return only the missing bits for the arrays that a change replaces, and that the nodes hold rounded."""
        rests = {}
        for name, part in change.items():
            if not (isinstance(part, Replaced) and part.dtype == "float32"):
                continue
            if nearest(new.values[name]).tobytes() == self.replica.values[name].tobytes() and _is_roundable(new, name):
                rests[name] = Replaced(new.values[name], part.dtype, Kind.REST)
        return rests

    def roundable(self) -> list[str]:
        """Return the names of the arrays to round to about ten bits per weight when a node is sent the whole model."""
        values = self.replica.values
        if self.downlink.exact:
            return []
        lossy = self._checksums.lossy + self._checksums.frozen
        large = size_beyond([values[name].size for name in lossy], _EXACT_SHARE)
        candidates = {name: values[name] for name in lossy if values[name].size >= large}
        verdicts = each_array(lambda name: _is_roundable(self.replica, name), candidates)
        return [*compress(verdicts, verdicts.values())]

    def whole(self, names: Collection[str]) -> ArrayRecord:
        """Serialise all arrays of the shared model copy: those in ``names`` rounded to about ten bits, the rest exact."""
        return change_record(self._replacements(names))

    def _replacements(self, rounded: Collection[str]) -> dict[str, Replaced]:
        values = self.replica.values
        dtypes = self.replica.dtypes
        rounded = set(rounded)
        return {name: Replaced(values[name], dtypes[name], Kind.VALUES if name in rounded else None) for name in values}

    def round(self, names: Collection[str], model: Mapping[str, Tensor]) -> None:
        """Round the named arrays of the nodes' model copy, as a new version, and store that copy's distance to ``model``."""
        values = self.replica.values
        rooms = {name: np.empty_like(values[name], order="C") for name in names}  # by this thread, as in `Replica.towards`
        rounded = each_array(lambda name: nearest(values[name], rooms[name]), rooms)
        change = {name: Replaced(rounded[name], self.replica.dtypes[name], Kind.ROUND) for name in names}
        replica = self.replica.after(change)
        self._append(change, replica)
        frozen = set(self._checksums.frozen)
        training = {name: tensor for name, tensor in model.items() if name not in frozen and tensor.is_floating_point()}
        gap = math.hypot(*each_array(lambda name: _gap(as_view(model[name]), replica.values[name]), training).values())
        self._note(rounded_at=replica.version, gap=gap, frozen_rounded=True)

    def save(self) -> RecordDict:
        """Return the shared model copy, its recent diffs and its rounding state as records for a checkpoint."""
        if 1 in self._changes:
            self._changes[1].update(self._code(self._uncoded))
        state = RecordDict({**super().save(), _CHECKSUMS: self._checksums.record()})
        if self._references:
            state[_REFERENCES] = record_of(self._references.items())
        return state

    def load(self, records: RecordDict) -> Self:
        """Return the buffer that `save` wrote, or an empty one if the checkpoint used another downlink."""
        checksums = _Checksums.in_checkpoint(records, _CHECKSUMS)
        other = super().load(RecordDict() if checksums is None else records)
        other._checksums = checksums or _NO_CHECKSUMS
        if self.downlink.initial_arrays and _REFERENCES in records:
            other._references = dict(arrays_in(records, _REFERENCES))
        return other


def rounded_size(entries: int) -> int:
    """Estimate the bytes of a rounded array."""
    return entries * 6 // 5


def _gap(values: Values, copy: Values) -> float:
    """Return the distance between an array and the nodes' ``copy``. An array with NaN or infinity travels exactly."""
    gap = distance(values, copy)
    return 0.0 if math.isnan(gap) else gap


def _has_noise(tensor: Tensor, copy: Values) -> bool:
    """Whether the nodes' ``copy`` of an array is neither exact nor rounded, as after a compressed diff."""
    values = as_view(tensor)
    return not (same_values(values, copy) or same_values(nearest(values), copy))


def _untrained_rows(new: Values, old: Values) -> Mask | None:
    """Return the mask of the rows of an array that round to those of the nodes' copy ``old``; None if there are none.

    Such rows, common in embeddings, cost no traffic.
    """
    if old.ndim < 2 or dtype_name(new.dtype) == "bfloat16":  # which rounding leaves as it is
        return None
    new = new.reshape(len(old), -1)
    old = old.reshape(len(old), -1)
    if not (nearest(new[:, :16]) == old[:, :16]).all(axis=1).any():  # the first columns rule out most arrays
        return None
    untrained: Mask = (nearest(new) == old).all(axis=1)
    return untrained if untrained.any() else None


def _is_roundable(replica: Replica, name: str) -> bool:
    """Whether an array may be sent rounded; scalars and empty arrays may not.

    It must be all zeros, or have a non-integer value and a largest magnitude that is safe from overflow and underflow.
    """
    values = replica.values[name]
    if values.ndim == 0 or values.size == 0:
        return False
    largest = vector_norm(as_tensor(values), math.inf)
    if largest == 0:
        return True
    limit = 6e4 if replica.dtypes[name] == "float16" else 1e30
    if not 1e-30 < largest < limit:
        return False
    return any((part != np.rint(part)).any() for part in (values.flat[:64], values))  # the first entries settle most arrays


# -- the direction of a change, on a fixed sample of the weights ---------------------------------------------------------


@np.errstate(over="ignore", invalid="ignore")
def sampled_change(
    model: Mapping[str, Tensor], replica: Mapping[str, Values], lossy: Collection[str], idle: IdleRows | None = None
) -> npt.NDArray[np.float64]:
    """Return the model minus the replica in the sampled weights; zeros in ``idle`` rows and outside the ``lossy`` arrays."""
    total = sum(tensor.numel() for tensor in model.values())
    sample_size = len(sampled_places(total))
    parts = []
    for name, tensor in model.items():
        count = sample_size * tensor.numel() // total
        part = np.zeros(count)
        if count and name in lossy:
            places = sampled_places(tensor.numel())[:count]
            part = as_view(tensor).take(places).astype(np.float64) - replica[name].take(places).astype(np.float64)
            if idle and name in idle:
                part[idle[name][places // (tensor.numel() // len(tensor))]] = 0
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
