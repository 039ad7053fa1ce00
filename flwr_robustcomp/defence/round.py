"""`Round` and `Outcome`, the input and output of an aggregation, and the terms of a step."""

from __future__ import annotations

import functools
import hashlib
import itertools
import math
import operator
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, Self, cast

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from flwr_robustcomp.compressors.arraywise.folding import Folding
from flwr_robustcomp.compressors.by_array import PackedArrays, array_norms
from flwr_robustcomp.compressors.coding.masks import Floats, Mask
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.packing.packing import Span, decompress_spans
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.defence.budget import Budget, TrimPolicy
from flwr_robustcomp.defence.packed_updates import folding_of
from flwr_robustcomp.defence.server_step import LARGEST_STEP
from flwr_robustcomp.defence.sums import PackedSum, StepVector, SumByArray, as_dense
from flwr_robustcomp.defence.update import Group, Update, sort_norm
from flwr_robustcomp.defence.verdicts import Rejection, Verdict
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import Matrix, VectorSpread
from flwr_robustcomp.filters.rules import Rule
from flwr_robustcomp.ops.norms import vector_norm

Runs = npt.NDArray[np.intp]
"""The indices of the blocks of consecutive coordinates that are sampled from one compressed vector."""


class Conditions(NamedTuple):
    """The facts about a run that its updates do not show."""

    connected: Sequence[int] = ()  # all nodes, also those outside the sample
    sampled: bool = False  # whether the round asked only some of them
    follows_mean: bool = True  # whether one model follows the mean of fresh updates, without an optimiser of the app's
    corrected: bool = False  # whether the nodes may correct their training by arrays from the server, as in SCAFFOLD


@dataclass(frozen=True)
class Round:
    """The input of `CompressedStrategy.aggregate`: a round's accepted updates, with norms, inner products and sums over them.

    The updates have passed validation and meet the quorum, so there is at least one.

    Attributes
    ----------
    number : int
        The server round, from 1.
    packing : Packing
        How updates are compressed.
    layout : Layout
        The names, shapes and dtypes of the model's arrays.
    spans : sequence of Span
        The separately compressed vectors, each with its compressor.
    model : mapping of str to Tensor
        The current global model w_t; read-only.
    updates : sequence of Update
        The m accepted updates. Your own ``aggregate`` gets them by node id; stages get them in a new order in every round.
    rejected : sequence of Rejection
        The replies that failed validation.
    policy : Policy
        The strategy's handling of rejected replies.
    left_out : int
        The number of nodes that `roll_back` has taken out of the run. They count as faulty if too few updates remain.
    missing : int
        The number of sampled nodes that the round did not wait for (`Arrivals`).
    known_norms : mapping of float to mapping of int to float
        Norms cached during validation, by norm order and then by node id.
    absent : int
        The number of other nodes without an update or a malformed reply: abstaining, failed, lost or quarantined.
    asked : int
        The number of sampled nodes that did not abstain.
    private : bool
        Whether a wrapper for differential privacy adds noise to the mean.
    full_norms : mapping of int to float
        For the earlier updates that stand in for slow nodes, the l2 norm before they were shortened, by node id.
    needs_terms : bool
        Whether the app's strategy will read the updates one by one (`Outcome.terms`).
    stand_ins : collection of int
        The ids of the slow nodes, whose updates are from an earlier round.
    labels : mapping of int to str
        How the log names the nodes that have a name or a partition, by node id.
    models : mapping of int to mapping of str to Tensor
        If the nodes were sent different models, each one's, by node id.
    groups : sequence of Group
        The nodes of each distinct model, if the defence is to compare only the updates that enter the same one.
    conditions : Conditions
        How the run samples its nodes and takes its steps.

    Examples
    --------
    >>> import statistics
    >>> from flwr_robustcomp.strategies import CompressedStrategy, Outcome, Round
    >>> class Clipped(CompressedStrategy):
    ...     def aggregate(self, round_: Round, state):
    ...         norms = round_.norms()
    ...         bound = statistics.median(norms)
    ...         weights = [min(1.0, bound / max(norm, 1e-12)) / len(round_) for norm in norms]
    ...         return Outcome(round_.sum(weights), weights)
    """

    number: int
    packing: Packing
    layout: Layout
    spans: Sequence[Span]
    model: Mapping[str, Tensor]
    updates: Sequence[Update]
    rejected: Sequence[Rejection]
    policy: TrimPolicy
    left_out: int = 0
    missing: int = 0
    known_norms: Mapping[float, Mapping[int, float]] = field(default_factory=dict)
    absent: int = 0
    asked: int = 0
    private: bool = False
    full_norms: Mapping[int, float] = field(default_factory=dict)
    needs_terms: bool = False
    stand_ins: Collection[int] = ()
    labels: Mapping[int, str] = field(default_factory=dict)
    models: Mapping[int, Mapping[str, Tensor]] = field(default_factory=dict)
    groups: Sequence[Group] = ()
    conditions: Conditions = field(default_factory=Conditions)

    def __len__(self) -> int:
        return len(self.updates)

    @property
    def nodes(self) -> list[int]:
        """The node ids of the updates."""
        return [update.node_id for update in self.updates]

    @property
    def has_statistics(self) -> bool:
        """Whether most nodes change an array of floats that bypasses the stages, as BatchNorm's statistics do."""
        changing = 0
        for update in self.updates:
            arrays = update.buffers | update.exact
            if any(array.is_floating_point() and not array.equal(self.model[name]) for name, array in arrays.items()):
                changing += 1
        return 2 * changing > len(self)

    @functools.cached_property
    def model_norm(self) -> float:
        """The l2 norm of the model's compressed arrays, without those that hold infinities, such as masks."""
        return math.hypot(*self._model_array_norms())

    def model_norm_exceeds(self, bound: float) -> bool:
        """Whether `model_norm` is above a bound. It reads only as many arrays as it takes to tell."""
        return any(norm > bound for norm in itertools.accumulate(self._model_array_norms(), math.hypot))

    def _model_array_norms(self) -> Iterator[float]:
        return filter(math.isfinite, (vector_norm(self.model[slot.name], 2) for slot in self.layout.compressed))

    @property
    def folding(self) -> Folding:
        """The map onto the subspace in which all updates lie; the identity unless the round is below one bit."""
        return folding_of(self.layout, self.spans, self.updates[0].payloads if self.updates else ())

    @functools.cached_property
    def inflations(self) -> Matrix:
        """The factor by which folding has lengthened each update, shape (m,). Divide norms by it to compare two rounds."""
        if not self.folding.arrays:
            return np.ones(len(self))
        norms = np.hypot.reduce(self.array_norms(), axis=1)
        unfolded_norms = np.hypot.reduce(self.array_norms() / np.sqrt(self.folding.gains), axis=1)
        return np.asarray(np.divide(norms, unfolded_norms, out=np.ones(len(self)), where=unfolded_norms > 0))

    def without(self, nodes: Container[int]) -> Round:
        """Return the same round without the updates of some nodes."""
        kept = [i for i, update in enumerate(self.updates) if update.node_id not in nodes]
        rest = replace(self, updates=[self.updates[i] for i in kept])
        if "_array_norms" in vars(self):
            vars(rest)["_array_norms"] = self._array_norms[kept]
        return rest

    @property
    def budget(self) -> Budget:
        """A helper that converts the configured count or fraction of Byzantine nodes into a number for this round."""
        return Budget(len(self), self.missing, self.absent, self.rejected, self.policy, left_out=self.left_out)

    def counted(self, trim: int | float) -> int | float:
        """Return how many updates may be Byzantine, given the configured count or fraction ``trim``.

        If some nodes sent no update, all attackers are assumed to have replied. Otherwise a fraction is returned as a fraction.
        """
        return self.budget.counted(trim)

    def to_trim(self, trim: int | float) -> int:
        """Return how many of this round's updates to drop as Byzantine, for a configured count or fraction ``trim``."""
        return self.policy.to_trim(self.counted(trim), self.rejected, len(self), self.left_out)

    def left_to_trim(self, trim: int | float, *, short: bool = False) -> int | float:
        """Return the Byzantine count or fraction ``trim``, minus the nodes that sent malformed replies.

        Only a count is reduced, and only if the `Policy` asks for it or ``short`` says that a filter has too few replies.
        """
        return self.policy.left_to_trim(self.counted(trim), self.rejected, left_out=self.left_out, short=short)

    def norms(self, order: float = 2) -> list[float]:
        """Return the norm of each compressed update, of ``order`` 1, 2 or inf.

        If clients report their norm before compression, the larger of the two is returned, and ``order`` must match theirs.
        """
        compressors = [span.compressor for span in self.spans]
        known = self.known_norms.get(order, {})
        norms = []
        for update in self.updates:
            norm = known.get(update.node_id)
            if norm is None:
                packed = list(zip(compressors, update.payloads, strict=True))
                norm = sort_norm(packed, order, update.reported_norm)
            norms.append(norm)
        return norms

    @property
    def arrays_by_span(self) -> list[slice]:
        """For each payload of an update, the slice of the model's compressed arrays that it encodes: all, or just one."""
        whole = self.spans[0].name is None
        if whole:
            return [slice(None)]
        return [slice(i, i + 1) for i in range(len(self.spans))]

    def by_span(self) -> list[tuple[Span, list[Payload]]]:
        """Return each span with the m updates' payloads for it."""
        return [(span, [update.payloads[i] for update in self.updates]) for i, span in enumerate(self.spans)]

    def array_norms(self) -> Matrix:
        """Return the l2 norm of each array of each update, shape (m, arrays), float64; not to be written to."""
        return self._array_norms

    @functools.cached_property
    def _array_norms(self) -> Matrix:
        by_span = []
        for (span, payloads), arrays in zip(self.by_span(), self.arrays_by_span, strict=True):
            shapes = self.layout.shapes[arrays]
            by_span.append([array_norms(span.compressor, payload, shapes) for payload in payloads])
        return np.array([np.concatenate(of_update) for of_update in zip(*by_span, strict=True)])

    def gram(self, runs: Sequence[Runs | None] | None = None) -> Matrix:
        """Return the Gram matrix of the updates, shape (m, m), float64, computed in compressed form.

        With ``runs`` it is estimated from a sample of coordinates. For each payload of an update, ``runs`` gives the indices of
        the sampled blocks, or None to use all.
        """
        if runs is None:
            runs = [None] * len(self.spans)
        parts = [span.compressor.inner_products(payloads, runs[i]) for i, (span, payloads) in enumerate(self.by_span())]
        return np.asarray(np.sum(parts, axis=0))

    def signs(self) -> Matrix:
        """Return each update's fractions of negative, zero and positive coordinates, shape (m, 3)."""
        counts = [
            [span.compressor.sign_counts(payload) for span, payload in zip(self.spans, update.payloads, strict=True)]
            for update in self.updates
        ]
        return np.asarray(np.sum(counts, axis=1) / self.layout.dim, np.float64)

    def dot(self, x: Tensor) -> Matrix:
        """Return the inner product of each compressed update with ``x``, shape (d,); the result is shape (m,), float64."""
        parts = [span.compressor.dot(payloads, x[span.start : span.stop]) for span, payloads in self.by_span()]
        return np.asarray(np.sum(parts, axis=0))

    def sum(self, weights: Sequence[float]) -> Tensor:
        """Return the weighted sum of the compressed updates as a new dense vector, shape (d,)."""
        return self.packed_sum(weights).dense()

    def packed_sum(self, weights: Sequence[float], scale: float = 1.0) -> PackedSum:
        """Return ``scale`` times the updates' weighted sum, to be computed lazily. That saves a model-sized vector.

        Raises `SkippedRound` if a weight overflows float32, as can happen after dividing by a client's tiny norm.
        """
        if not all(abs(weight) <= LARGEST_STEP for weight in weights):
            raise SkippedRound("a weight overflows")
        return PackedSum(self.updates, weights, self.layout, self.spans, scale)

    def combine(self, rule: Rule, coefficients: Matrix, trim: int) -> tuple[Tensor, Matrix]:
        """Apply ``rule``, such as the median, to k weighted sums of the updates, of which ``trim`` may be Byzantine.

        ``coefficients``, shape (k, m), float64, holds the weights, as the filters chose them. Returns the aggregate, shape
        (d,), and the fraction of each sum's l1 norm that the rule kept, shape (k,).
        """
        total = torch.zeros(self.layout.dim, dtype=self.layout.working_dtype, device="cpu")
        parts = [rule.combine(total[s.start : s.stop], s.compressor, sent, coefficients, trim) for s, sent in self.by_span()]
        return total, functools.reduce(operator.add, parts).shares

    def rows(self, dtype: torch.dtype = torch.float32) -> Tensor:
        """Decompress the updates, one at a time, into the rows of a dense matrix of shape (m, d)."""
        rows = torch.empty(len(self), self.layout.dim, dtype=dtype, device="cpu")
        for row, update in zip(rows, self.updates, strict=True):
            row.copy_(decompress_spans(update.payloads, self.spans, dtype))
        return rows


@dataclass(frozen=True)
class Outcome:
    """The result of `CompressedStrategy.aggregate`. The next model is w_{t+1} = w_t - step_size * step.

    Attributes
    ----------
    step : Tensor, shape (d,), or PackedSum
        The aggregated update.
    weights : sequence of float, m of them
        The weight of each of the round's updates; 0 if it was trimmed.
    step_size : float
        The server learning rate.
    norms : mapping of int to float
        The norm of each update, by node id; empty if none was computed.
    threshold : float or None
        The largest kept norm, if updates were selected by norm.
    state : mapping of str to Tensor
        Vectors of shape (d,) that are passed to the next round and saved in checkpoints.
    weakened : str or None
        A message, if too few updates came to tolerate the configured number of Byzantine nodes.
    survived : mapping of int to float
        The fraction of each update that entered the step, by node id, as in `RoundReport`; may be empty.
    spread : VectorSpread or None
        The heterogeneity of the updates; None if no filter used inner products.
    buffers : mapping of str to Tensor, optional
        The new values of the uncompressed arrays; by default the medians of the nodes' values.
    filtered : mapping of int to Verdict
        Why updates were dropped or clipped, by node id.
    terms : callable, optional
        If ``step`` is a sum of clipped updates, returns its weighted terms by node id, each of shape (d,).
    sizes : mapping of int to float
        The example counts used as weights, by node id; empty if the updates are not weighted.
    credited_sizes : mapping of int to float
        What is left of some ``sizes`` after stages have lowered the nodes' weights.
    after_step : callable, optional
        Gets the server's `NextModel` once the strategy has taken its step, and returns it with any corrections.
    has_momentum : bool
        Whether ``step`` repeats a part of earlier steps. Below one bit, the subspace then changes slowly, as with a ``state``.
    aggregate_norm : float, optional
        If a server optimiser has made ``step``, the l2 norm of its input. A much longer step gets more bits on the downlink.
    buffers_by_node : mapping of int to mapping of str to Tensor
        Where groups of nodes train different models, the buffers of each node's group.
    unclipped : mapping of int to float, optional
        If ``step`` is the sum of the updates by ``weights``: the fraction of each that clipping within it has left, by node id.
        With it, or with a `PackedSum`, the report has each node's share of the step.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.strategies import Outcome
    >>> outcome = Outcome(torch.tensor([0.5, -0.5]), weights=[0.5, 0.5, 0.0], step_size=0.1)
    >>> outcome.weights.count(0.0)
    1
    """

    step: StepVector
    weights: Sequence[float]
    step_size: float = 1.0
    norms: Mapping[int, float] = field(default_factory=dict)
    threshold: float | None = None
    state: Mapping[str, Tensor] = field(default_factory=dict)
    weakened: str | None = None
    survived: Mapping[int, float] = field(default_factory=dict)
    spread: VectorSpread | None = None
    buffers: Mapping[str, Tensor] | None = None
    filtered: Mapping[int, Verdict] = field(default_factory=dict)
    terms: Callable[[], Mapping[int, Tensor]] | None = None
    sizes: Mapping[int, float] = field(default_factory=dict)
    credited_sizes: Mapping[int, float] = field(default_factory=dict)
    after_step: Callable[[Any], Any] | None = None
    has_momentum: bool = False
    aggregate_norm: float | None = None
    buffers_by_node: Mapping[int, Mapping[str, Tensor]] = field(default_factory=dict)
    unclipped: Mapping[int, float] | None = None


class SkippedRound(Exception):
    """Raise this from ``aggregate`` to skip the round and leave the model unchanged.

    Parameters
    ----------
    why : str
        The reason, for the report and the log.
    norms : mapping of int to float, optional
        As in `Outcome`.
    trimmed : mapping of int to float, optional
        The norms of the updates dropped so far, by node id.
    filtered : mapping of int to Verdict, optional
        Why those updates were dropped.

    Examples
    --------
    >>> from flwr_robustcomp.strategies import CompressedStrategy, Outcome, SkippedRound
    >>> class AtLeastFive(CompressedStrategy):
    ...     def aggregate(self, round_, state):
    ...         if len(round_) < 5:
    ...             raise SkippedRound("fewer than five updates")
    ...         weights = [1 / len(round_)] * len(round_)
    ...         return Outcome(round_.sum(weights), weights)
    """

    def __init__(
        self,
        why: str,
        *,
        norms: Mapping[int, float] | None = None,
        trimmed: Mapping[int, float] | None = None,
        filtered: Mapping[int, Verdict] | None = None,
    ) -> None:
        super().__init__(why)
        self.norms = dict(norms or {})
        self.trimmed = dict(trimmed or {})
        self.filtered = dict(filtered or {})


def check_outcome(outcome: object, round_: Round, rule: str) -> str | None:
    """Validate the result of the strategy named ``rule``; return why to skip the round (an overflow), or None.

    Raises `ConfigurationError` for bugs that no client can cause: a wrong type, shape or count, or a negative weight.
    """
    if not isinstance(outcome, Outcome):
        raise ConfigurationError(f"{rule}.aggregate must return an Outcome, got {type(outcome).__name__}")
    shape = (round_.layout.dim,)
    count = len(outcome.weights)
    m = len(round_)
    if not isinstance(outcome.step, PackedSum | SumByArray):
        _check_vector(f"the step of {rule}", outcome.step, shape)
    require(count == m, f"weights of {rule}", count, f"one for each of {m} updates")
    require(not any(weight < 0 for weight in outcome.weights), f"weights of {rule}", list(outcome.weights)[:8], "not negative")
    for name, vector in outcome.state.items():
        _check_vector(f"state {name!r} of {rule}", vector, shape)
    if not all(map(math.isfinite, outcome.weights)):
        return "a weight is not finite"
    if abs(outcome.step_size) <= LARGEST_STEP:
        return None
    return "the step size overflows"


def _check_vector(what: str, vector: object, shape: tuple[int, ...]) -> None:
    fits = isinstance(vector, Tensor) and vector.is_floating_point() and tuple(vector.shape) == shape
    if isinstance(vector, Tensor):
        got = f"{vector.dtype} {tuple(vector.shape)}"
    else:
        got = type(vector).__name__
    require(fits, what, got, f"a Tensor of floats of shape {shape}")


_SAMPLE = 256
"""About how many bytes of a payload are hashed to sort the updates. All bytes are hashed only if two such hashes collide."""


def by_content(updates: Sequence[Update], *, private: bool = False) -> list[Update]:
    """Sort the updates by payload hash, so that their order does not depend on node ids.

    The hash is salted with all updates, so a client cannot craft its reply to win a filter's tie-breaks. With ``private``
    (differential privacy) there is no salt, because one client would otherwise influence the tie-breaks among all others.
    """
    if private:
        return sorted(updates, key=functools.partial(_digest, sampled=False))
    digests = [_digest(update, sampled=True) for update in updates]
    colliding: dict[bytes, list[int]] = {}
    for i, key in enumerate(digests):
        colliding.setdefault(key, []).append(i)
    for first, *others in colliding.values():
        if others:
            digests[first] = _digest(updates[first], sampled=False)
        for i in others:  # colluders send the same bytes, which are compared faster than they are hashed
            digests[i] = digests[first] if _same_bodies(updates[i], updates[first]) else _digest(updates[i], sampled=False)
    salt = hashlib.sha256(b"".join(sorted(digests))).digest()
    return [updates[i] for i in sorted(range(len(updates)), key=lambda i: hashlib.sha256(salt + digests[i]).digest())]


def _same_bodies(first: Update, second: Update) -> bool:
    return all(bytes(one.body) == bytes(other.body) for one, other in zip(first.payloads, second.payloads, strict=True))


def _digest(update: Update, *, sampled: bool) -> bytes:
    digest = hashlib.sha256(repr(update.reported_norm).encode())
    for payload in update.payloads:
        digest.update(repr(payload.scalars).encode())
        digest.update(bytes(payload.body[:: len(payload.body) // _SAMPLE | 1]) if sampled else payload.body)
    return digest.digest()


def in_content_order(round_: Round) -> Round:
    """Return the round with its updates sorted `by_content`.

    Flower draws node ids at random. Sums in the order of the ids would round differently in each deployment, and training
    magnifies that.
    """
    return replace(round_, updates=by_content(round_.updates, private=round_.private))


def in_node_order(outcome: Outcome, round_: Round, reordered: Round) -> Outcome:
    """Return the outcome of a ``reordered`` round in the order of the original ``round_``, which is that of the node ids."""
    weights = dict(zip(reordered.nodes, outcome.weights, strict=True))
    return replace(
        outcome,
        weights=[weights[node] for node in round_.nodes],
        norms=dict(sorted(outcome.norms.items())),
        survived=dict(sorted(outcome.survived.items())),
        filtered=dict(sorted(outcome.filtered.items())),
    )


@dataclass(frozen=True)
class Ranges:
    """The coordinate clipping of m updates: each array is multiplied by its factor, and then clipped to the bounds."""

    factors: Matrix  # (m, arrays)
    bounds: Floats  # (2, d)
    spared: Mask  # (m,): the updates that are only multiplied


@dataclass(frozen=True, eq=False)
class Terms(Mapping[int, Tensor]):
    """Maps the node ids of m updates to their summands, shape (d,). No summand is stored.

    ``weights``, shape (m, arrays), multiply the arrays after any clipping to the ``ranges``. ``common`` is a vector that
    belongs to no update, with each summand's share of it. ``scale`` multiplies everything.
    """

    updates: Sequence[Update]
    layout: Layout
    spans: Sequence[Span]
    weights: Matrix
    ranges: Ranges | None = None
    common: tuple[SumByArray, Matrix] | None = None
    scale: float = 1.0

    @classmethod
    def weighted(cls, updates: Sequence[Update], layout: Layout, spans: Sequence[Span], weights: Sequence[float]) -> Terms:
        """Return the summands of a sum without clipping, in which each update has one weight."""
        return cls(updates, layout, spans, np.outer(weights, np.ones(len(layout.compressed))))

    def array(self, node: int, number: int, scale: float = 1.0) -> Tensor:
        """Return ``scale`` times a node's summand in the compressed array at index ``number``, as a new flat tensor."""
        i, slot, ranges = self._indices[node], self.layout.compressed[number], self.ranges
        packed, within = (self._packed[0], number) if self.spans[0].name is None else (self._packed[number], 0)
        values = np.empty(slot.stop - slot.start, f"f{self.layout.working_dtype.itemsize}")
        weight, scale = float(self.weights[i, number]), float(scale * self.scale)
        with np.errstate(over="ignore", invalid="ignore"):  # a model that is not finite is refused
            if ranges is None:
                packed.decode(values, i, within, weight)
                values *= scale
            else:
                packed.decode(values, i, within, as_summed=True)
                values *= float(ranges.factors[i, number])
                if not ranges.spared[i]:
                    low, high = ranges.bounds[:, slot.start : slot.stop]
                    np.minimum(np.maximum(values, low, out=values), high, out=values)  # several times as fast as np.clip
                values *= scale * weight
            if self.common is not None:
                vector, shares = self.common
                values += float(scale * shares[i]) * vector.arrays[number].entries
        return torch.from_numpy(values)

    def __getitem__(self, node: int) -> Tensor:
        return torch.cat([self.array(node, number) for number in range(len(self.layout.compressed))])

    def __iter__(self) -> Iterator[int]:
        return iter(self._indices)

    def __len__(self) -> int:
        return len(self.updates)

    @functools.cached_property
    def _indices(self) -> dict[int, int]:
        return {update.node_id: i for i, update in enumerate(self.updates)}

    @functools.cached_property
    def _packed(self) -> list[PackedArrays]:
        shapes = self.layout.shapes
        return [
            PackedArrays(
                span.compressor,
                [update.payloads[index] for update in self.updates],
                shapes if span.name is None else shapes[index : index + 1],
            )
            for index, span in enumerate(self.spans)
        ]


@dataclass(frozen=True, eq=False)
class JoinedTerms(Mapping[int, Tensor]):
    """The summands of several sums. ``parts`` has each node's `Terms`, and a factor on its summand."""

    parts: Mapping[int, tuple[Mapping[int, Tensor], float]]

    def array(self, node: int, number: int, scale: float = 1.0) -> Tensor:
        """Return the same as `Terms.array`."""
        terms, factor = self.parts[node]
        return cast("Terms", terms).array(node, number, scale * factor)

    def itself(self) -> Self:
        """Return this object, for `Outcome.terms`."""
        return self

    def __getitem__(self, node: int) -> Tensor:
        terms, factor = self.parts[node]
        return factor * terms[node]

    def __iter__(self) -> Iterator[int]:
        return iter(self.parts)

    def __len__(self) -> int:
        return len(self.parts)


def terms_of(outcome: Outcome, kept: Iterable[int]) -> Mapping[int, Tensor]:
    """Return the summands of a step. If it is no sum, each of the ``kept`` nodes has the whole step."""
    step = outcome.step
    if isinstance(step, PackedSum):
        return Terms.weighted(step.updates, step.layout, step.spans, [step.scale * weight for weight in step.weights])
    if outcome.terms is None:
        return dict.fromkeys(kept, as_dense(step))
    return outcome.terms()
