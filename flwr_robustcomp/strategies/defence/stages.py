"""The defence stages that work on inner products: `Sketch` and `FilterChain`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
from flwr.app import RecordDict

from flwr_robustcomp.compressors.arraywise import Arraywise
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Beside, Filter, Matrix, Vectors
from flwr_robustcomp.filters.selection import selection
from flwr_robustcomp.filters.vectors import Implicit
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.strategies.core.filtering import LONGEST, run_filters
from flwr_robustcomp.strategies.core.round import Round
from flwr_robustcomp.strategies.core.sketch import choose_runs, misleading, shown
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.defence.survivors import Cause, Survivors
from flwr_robustcomp.strategies.trusted_root import TrustedRoot

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.defence.earlier.agreement import Agreement

__all__ = ["FilterChain", "HonestMajority", "Sketch"]

_FEW, _FEW_DECODED = 128, 512
"""Up to so many replies, a Gram matrix costs less than a round's products with it; the second is for other compressors."""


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
        round_, weights = survivors.round_, survivors.updates.weights
        compressors, sizes = [s.compressor for s in round_.spans], [s.stop - s.start for s in round_.spans]
        runs = choose_runs(sizes, self.size, self.seed, round_.number)
        if runs is None or all(compressor.flat for compressor in compressors) or not round_.updates:
            return replace(survivors, runs=runs), state
        hidden = misleading(survivors.updates.norms, shown(compressors, [update.payloads for update in round_.updates], runs))
        if hidden is None or (hidden.any() and not self.trim) or (weights is not None and weights.trusted[hidden].any()):
            return survivors, state
        misled = [node for node, out in zip(round_.nodes, hidden, strict=True) if out]
        return replace(survivors, runs=runs).without(misled, self.name), state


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
    ``remember`` is a callback that adds a round's updates to each node's moving average of updates. It returns a function that
    computes the Gram matrix of those averages, or None if the strategy keeps none.
    """

    filters: Sequence[Filter] = ()
    root: TrustedRoot | None = None
    remember: Callable[[Round], Callable[[], Matrix] | None] | None = None
    history: type[Agreement] | None = None

    name: ClassVar[str] = "filters"

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Run the filters, and record the resulting weights and which filter dropped or clipped each update."""
        round_, updates, runs = survivors.round_, survivors.updates, survivors.runs
        require(len(round_) > 0, "updates left by the length screen", 0, "at least 1")
        root = None if self.root is None else self.root.asked(round_, self.filters, LONGEST)
        nodes, implicit = round_.nodes, _implicit(round_, updates.norms, survivors.context.seed) if runs is None else None
        plain = Vectors(updates.norms, lambda: round_.gram(runs), implicit=implicit)
        if trims := [stage.trim for stage in self.filters if stage.trim and "agreement" in stage.looks_at]:
            state = state.after(round_.number, round_.nodes, plain, survivors.attackers(trims[0]), round_.layout.dim)
        beside = Beside(
            signs=round_.signs,
            history=None if self.remember is None else self.remember(round_),
            weights=updates.weights,
            dimension=round_.layout.dim,
            array_norms=round_.array_norms,
            agreement=lambda: state.of(round_.nodes),
        )
        beside = beside if root is None else root.beside(beside)
        vectors = updates.rescaled(Vectors(updates.norms, lambda: plain.gram, beside, implicit))
        if plain.has_gram:  # already computed for the agreement; the report's spread and distances reuse it
            _ = vectors.gram
        result, weakened = run_filters(self.filters, vectors, survivors.budget, survivors.asked)
        causes = {nodes[i]: Cause(name) for i, name in result.reduced_by.items()}
        if profiled := [i for i, name in result.reduced_by.items() if name == "profile"]:
            from flwr_robustcomp.filters.profile import excess  # noqa: PLC0415 - the default lacks that filter

            worst = np.argmax(excess(vectors.array_norms, len(profiled)), axis=1)
            causes |= {nodes[i]: Cause("profile", round_.layout.compressed[worst[i]].name) for i in profiled}
        survivors = replace(survivors, root=root, vectors=vectors, rows=result.rows, weakened=weakened)
        shares = survivors.by_node(survivors.shares)  # a filter may restore an update that it hid from later filters
        causes = {node: cause for node, cause in causes.items() if shares[node] < 1 - 1e-9}
        return replace(survivors, causes={**survivors.causes, **causes}), state

    def save(self, state: Any) -> RecordDict:
        """Serialise the nodes' average cosines with the majority for a checkpoint, if a filter uses them."""
        return RecordDict({} if self.history is None else {self.history.record_name: state.record()})

    def load(self, records: RecordDict) -> Agreement | None:
        """Load the nodes' average cosines with the majority from a checkpoint; they start empty if it has none."""
        return None if self.history is None else self.history.restored(records)


def _implicit(round_: Round, norms: Matrix, seed: int) -> Implicit | None:
    """Return the means to do without the Gram matrix, if the round is large and ``norms`` are those of its payloads."""
    few = _FEW if all(isinstance(span.compressor, Arraywise) for span in round_.spans) else _FEW_DECODED
    if len(round_) <= few or any(update.reported_norm is not None for update in round_.updates):
        return None
    from flwr_robustcomp.compressors.implicit_gram import ImplicitGram  # noqa: PLC0415 - most federations are smaller

    gram = ImplicitGram([(span.compressor, payloads) for span, payloads in round_.by_span()], norms)
    return Implicit(gram.cross, gram.block, generator(seed, "sample of pairs", round_=round_.number).random(len(round_)))
