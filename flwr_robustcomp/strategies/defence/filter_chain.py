"""The defence stages that work on inner products: `Sketch` and `FilterChain`."""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar, cast

import numpy as np
import numpy.typing as npt
from flwr.app import RecordDict

from flwr_robustcomp.compressors import Compressor, Identity, Payload
from flwr_robustcomp.compressors.arraywise import Arraywise
from flwr_robustcomp.compressors.implicit_gram import ImplicitGram
from flwr_robustcomp.compressors.ops.columns import energies_of_runs, runs_of, scale_of
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Beside, Filter, Matrix, Vectors
from flwr_robustcomp.filters.vectors import Implicit, selection
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.strategies.core.filtering import LONGEST, run_filters
from flwr_robustcomp.strategies.core.memory import Memory, memory_in
from flwr_robustcomp.strategies.core.round import Outcome, Round, Runs
from flwr_robustcomp.strategies.defence.context import Root
from flwr_robustcomp.strategies.defence.notes import Directions
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.defence.survivors import Cause, Filtered, Survivors
from flwr_robustcomp.strategies.monitoring.symptoms import Evidence

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.defence.agreement import Agreement

__all__ = [
    "FilterChain",
    "Histories",
    "HonestMajority",
    "NormEstimates",
    "Sketch",
    "SketchedRuns",
    "agreement_class",
    "choose_runs",
    "estimate_norms",
    "misleading",
    "reported_vectors",
]

_DEVIATIONS = 5.0
"""The tolerance, in standard errors, of a squared norm estimated from sampled coordinates. False alarms: 1 in 1.5 million."""
_HIDDEN = 8.0
"""An update is dropped if sampled coordinates misestimate its squared norm by more than this factor, beyond sampling error."""
_TYPICAL = 2.0
"""If sampled coordinates misestimate the median update's squared norm by more than this factor, all coordinates are used."""


@dataclass(frozen=True)
class NormEstimates:
    """Unbiased estimates of m updates' squared norms from sampled coordinates, and their standard errors; each shape (m,)."""

    squares: Matrix
    errors: Matrix


def choose_runs(sizes: Sequence[int], size: int | None, seed: int, server_round: int) -> list[Runs] | None:
    """Sample blocks of consecutive coordinates, about ``size`` coordinates in all, from vectors of lengths ``sizes``.

    Returns the block indices for each vector, or None (use all coordinates) if ``size`` is None or covers them all.
    """
    share = 1.0 if size is None else size / sum(sizes)
    if share >= 1:
        return None
    rng = generator(seed, "sketch", round_=server_round)
    counts = [max(1, round(share * runs_of(d))) for d in sizes]
    return [np.sort(rng.permutation(runs_of(d))[:count]) for d, count in zip(sizes, counts, strict=True)]


def estimate_norms(
    compressors: Sequence[Compressor], vectors: Sequence[Sequence[Payload]], runs: Sequence[Runs]
) -> NormEstimates:
    """Estimate each update's squared norm from sampled coordinates. ``runs`` lists each payload's sampled blocks."""
    squares, variances = np.zeros(len(vectors)), np.zeros(len(vectors))
    for i, payloads in enumerate(vectors):
        for compressor, payload, chosen in zip(compressors, payloads, runs, strict=True):
            energies = energies_of_runs(compressor.decompress(payload).reshape(-1), chosen)
            squares[i] += energies.sum() * scale_of(payload.size, chosen)
            unseen = 1 - chosen.size / runs_of(payload.size)
            if chosen.size > 1:  # a sum of s out of N, drawn without replacement
                variances[i] += runs_of(payload.size) ** 2 / chosen.size * unseen * float(energies.var(ddof=1))
    return NormEstimates(squares, np.sqrt(variances))


def misleading(norms: Matrix, estimates: NormEstimates) -> npt.NDArray[np.bool_] | None:
    """Flag the updates whose exact l2 ``norms`` contradict the ``estimates``, made from sampled coordinates.

    Filters cannot see energy in unsampled coordinates. An update is flagged if its true and estimated squared norms differ by
    more than a factor of 8, after allowing 5 standard errors. The errors come from the sampled coordinates only, so hidden
    energy cannot widen them. The factor leaves room for honest updates with uneven arrays. Up to sampling error, an unflagged
    update is less than three times as long as it appears.

    Returns a mask of shape (m,), or None if the sample is unusable: the median of estimate over truth is outside [1/2, 2].
    """
    squares = np.square(norms)
    nonzero = squares > 0
    if not nonzero.any():
        return np.zeros(norms.size, np.bool_)
    typical = float(np.median(estimates.squares[nonzero] / squares[nonzero]))
    if not 1 / _TYPICAL <= typical <= _TYPICAL or not math.isfinite(typical):
        return None
    room = _DEVIATIONS * estimates.errors
    return np.asarray((squares > _HIDDEN * (estimates.squares + room)) | (estimates.squares - room > _HIDDEN * squares))


_FEW = 128
"""Up to so many replies of `Arraywise`, a Gram matrix costs less than a round's products with it."""

_FEW_DECODED = 512
"""The same for other compressors."""


@dataclass(frozen=True)
class SketchedRuns:
    """The note of the coordinates from which the filters estimate inner products; None for all."""

    runs: Sequence[Runs | None] | None = None


@dataclass(frozen=True)
class Sketch(Stage):
    """Sample about ``size`` coordinates to estimate inner products, and drop updates whose norm the sample misrepresents.

    The round uses all coordinates instead if the median update, or an update that may not be dropped, is misrepresented.
    """

    size: int | None = None
    seed: int = 0

    name: ClassVar[str] = "sketch"

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Sample coordinates for estimating inner products, and drop updates whose norm the sample badly misestimates."""
        round_ = survivors.round_
        weights = survivors.updates.weights
        compressors = [s.compressor for s in round_.spans]
        sizes = [s.stop - s.start for s in round_.spans]
        runs = choose_runs(sizes, self.size, self.seed, round_.number)
        if runs is None or all(compressor.flat for compressor in compressors) or not round_.updates:
            return survivors.with_note(SketchedRuns(runs)), state
        payloads = [update.payloads for update in round_.updates]
        hidden = misleading(np.array(round_.norms()), estimate_norms(compressors, payloads, runs))
        if hidden is None or (hidden.any() and not self.trim):
            return survivors, state
        if weights is not None and weights.trusted[hidden].any():
            return survivors, state
        misled = [node for node, out in zip(round_.nodes, hidden, strict=True) if out]
        return survivors.with_note(SketchedRuns(runs)).without(misled, self.name), state


@dataclass(frozen=True)
class Histories(Stage):
    """The stage that adds the updates to the nodes' histories, and leaves the `Memory` as a note for the filters."""

    empty: Memory | None = None  # None if no filter reads histories

    name: ClassVar[str] = "node histories"

    def __call__(self, survivors: Survivors, state: Memory | None) -> tuple[Survivors, Memory | None]:
        """Sketch each update, and add it to its node's moving average."""
        if state is None or not len(survivors.round_):
            return survivors, state
        memory = state.after_round(survivors.round_, survivors.context.seed)
        return survivors.with_note(memory), memory

    def save(self, state: Memory | None) -> RecordDict:
        """Return the record of the histories, if there are any."""
        return RecordDict() if state is None else state.save()

    def load(self, records: RecordDict) -> Memory | None:
        """Return the histories in the records; they start empty if there are none."""
        return memory_in(records, self.empty)


@dataclass(frozen=True)
class HonestMajority(Filter):
    """Keep every update, but need 2t + 1. It gives a chain of stages alone the filters' rules for too few replies."""

    name: ClassVar[str] = "honest-majority"

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Return the identity matrix."""
        return np.eye(len(vectors))

    def _lean_combine(self, vectors: Vectors, trim: int) -> Matrix:
        return selection(np.arange(len(vectors)), len(vectors))


@dataclass(frozen=True)
class FilterChain(Stage):
    """The stage that runs the configured filters on the updates' norms and inner products.

    If a filter needs each node's average cosine with the majority, the state tracks it; ``history`` is that state's class.
    """

    filters: Sequence[Filter] = ()
    root: Root | None = None
    history: type[Agreement] | None = None

    name: ClassVar[str] = "filters"

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Run the filters, and record the resulting weights and which filter dropped or clipped each update."""
        round_ = survivors.round_
        updates = survivors.updates
        runs = (survivors.note(SketchedRuns) or SketchedRuns()).runs
        require(len(round_) > 0, "updates left by the length screen", 0, "at least 1")
        root = None
        if self.root is not None:
            root = self.root.asked(round_, self.filters, LONGEST)
        norms = np.array(round_.norms())  # as sent, like the inner products
        implicit = None
        if runs is None:
            implicit = _implicit(round_, norms, survivors.context.seed)
        plain = Vectors(norms, lambda: round_.gram(runs), implicit=implicit)
        trims = [stage.trim for stage in self.filters if stage.trim and "agreement" in stage.looks_at]
        if trims:
            state = state.after(round_.number, round_.nodes, plain, survivors.attackers(trims[0]), round_.layout.dim)
        memory = survivors.note(Memory)
        beside = Beside(
            signs=round_.signs,
            history=None if memory is None else functools.partial(memory.gram, round_.nodes),
            weights=updates.weights,
            dimension=round_.layout.dim,
            array_norms=round_.array_norms,
            agreement=lambda: state.of(round_.nodes),
        )
        if root is not None:
            beside = root.beside(beside)
        vectors = updates.rescaled(Vectors(norms, lambda: plain.gram, beside, implicit))
        if plain.has_gram:  # already computed for the agreement; the report's spread and distances reuse it
            _ = vectors.gram
        result, weakened = run_filters(self.filters, vectors, survivors.budget, survivors.asked)
        causes = _causes(round_, vectors, result.reduced_by)
        survivors = replace(survivors, filtered=Filtered(vectors, result.rows, weakened, root))
        shares = survivors.by_node(survivors.shares)  # a filter may restore an update that it hid from later filters
        causes = {node: cause for node, cause in causes.items() if shares[node] < 1 - 1e-9}
        return replace(survivors, causes={**survivors.causes, **causes}), state

    def add_to_report(self, round_: Round, survivors: Survivors, outcome: Outcome, evidence: Evidence) -> Outcome:
        """Give the findings the nodes' agreement, if a filter has tracked it."""
        if any(filter_.trim and "agreement" in filter_.looks_at for filter_ in self.filters):
            evidence.agreement = survivors.by_node(cast("Vectors", survivors.filtered.vectors).agreement)
        return outcome

    def save(self, state: Any) -> RecordDict:
        """Serialise the nodes' average cosines with the majority for a checkpoint, if a filter uses them."""
        if self.history is None:
            return RecordDict()
        return cast("Agreement", state).save()

    def load(self, records: RecordDict) -> Agreement | None:
        """Load the nodes' average cosines with the majority from a checkpoint; they start empty if it has none."""
        if self.history is None:
            return None
        return self.history.load(records)


def agreement_class(filters: Sequence[Filter], compressors: Sequence[Compressor]) -> type[Agreement] | None:
    """Return the class that tracks the nodes' agreement, if a filter looks at that."""
    if not any("agreement" in filter_.looks_at for filter_ in filters):
        return None
    from flwr_robustcomp.strategies.defence import agreement  # noqa: PLC0415 - not for the default

    if all(isinstance(compressor, Arraywise | Identity) for compressor in compressors):
        return agreement.Agreement
    return agreement.Probation


def _causes(round_: Round, vectors: Vectors, reduced_by: Mapping[int, str]) -> dict[int, Cause]:
    """Return the causes by node id, from the filters' names by row. The filter "profile" also names an array."""
    nodes = round_.nodes
    causes = {nodes[i]: Cause(name) for i, name in reduced_by.items()}
    profiled = [i for i, name in reduced_by.items() if name == "profile"]
    if profiled:
        from flwr_robustcomp.filters.profile import excess  # noqa: PLC0415 - the default lacks that filter

        worst = np.argmax(excess(vectors.array_norms, len(profiled)), axis=1)
        causes |= {nodes[i]: Cause("profile", round_.layout.compressed[worst[i]].name) for i in profiled}
    return causes


def reported_vectors(survivors: Survivors, filters: Sequence[Filter]) -> Vectors:
    """Return the updates with the inner products that the report's spread and distances need, if a stage has compared them.

    Without filters, nothing else needs these products, so estimates will do.
    """
    vectors = cast("Vectors", survivors.filtered.vectors)
    if survivors.directions is None or vectors.has_gram:
        return vectors
    is_sketched = (survivors.note(SketchedRuns) or SketchedRuns()).runs is not None
    if not (filters or is_sketched or _has_reported_norms(survivors.round_)):
        vectors = survivors.updates.rescaled(_estimated(survivors, survivors.directions))
    if not vectors.has_products:
        _ = vectors.gram
    return vectors


def _estimated(survivors: Survivors, directions: Directions) -> Vectors:
    """Return the updates with inner products from a sample of a large model's coordinates, and of a large round's updates."""
    round_ = survivors.round_
    norms = np.array(round_.norms())
    seed = survivors.context.seed
    rng = generator(seed, "sample of coordinates", round_=round_.number)
    gram = ImplicitGram([(span.compressor, payloads) for span, payloads in round_.by_span()], norms, rng)
    if not _is_large(round_):
        return Vectors(norms, lambda: gram.block(range(len(round_))))

    def cross_by_witnesses(weights: Matrix) -> Matrix:
        return norms * directions.cosines.weighted_sums(weights * norms)

    cross = cross_by_witnesses if len(directions.nodes) == len(round_) else gram.cross
    return Vectors(
        norms, lambda: gram.block(range(len(round_))), implicit=Implicit(cross, gram.block, _pair_keys(round_, seed))
    )


def _is_large(round_: Round) -> bool:
    """Whether the round has so many updates that their Gram matrix is worth avoiding."""
    is_arraywise = all(isinstance(span.compressor, Arraywise) for span in round_.spans)
    return len(round_) > (_FEW if is_arraywise else _FEW_DECODED)


def _implicit(round_: Round, norms: Matrix, seed: int) -> Implicit | None:
    """Return the means to do without the Gram matrix, if the round is large and ``norms`` are those of its payloads."""
    if not _is_large(round_) or _has_reported_norms(round_):
        return None
    gram = ImplicitGram([(span.compressor, payloads) for span, payloads in round_.by_span()], norms)
    return Implicit(gram.cross, gram.block, _pair_keys(round_, seed))


def _has_reported_norms(round_: Round) -> bool:
    return any(update.reported_norm is not None for update in round_.updates)


def _pair_keys(round_: Round, seed: int) -> Matrix:
    """Draw the secret numbers that choose the updates whose pairs stand for those of a large round."""
    return generator(seed, "sample of pairs", round_=round_.number).random(len(round_))
