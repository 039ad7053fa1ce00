"""The stages on inner products: the sketch and the filters."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np
from flwr.app import RecordDict

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Beside, Filter, Matrix, Profile, Vectors
from flwr_robustcomp.filters.profile import excess
from flwr_robustcomp.strategies.core.filtering import LONGEST, run_filters
from flwr_robustcomp.strategies.core.round import Round
from flwr_robustcomp.strategies.core.sketch import choose_runs, misleading, shown
from flwr_robustcomp.strategies.defence.agreement import RECORD, Agreement
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.defence.survivors import Cause, Survivors
from flwr_robustcomp.strategies.trusted_root import TrustedRoot

__all__ = ["FilterChain", "Sketch"]


@dataclass(frozen=True)
class Sketch(Stage):
    """Choose about ``size`` coordinates for the inner products, and drop the updates that these misrepresent.

    If the typical update is misrepresented, or one that may not be dropped, the round uses all coordinates.
    """

    size: int | None = None
    seed: int = 0

    name: ClassVar[str] = "sketch"

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Choose the runs."""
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
class FilterChain(Stage):
    """Run filters on norms and inner products. The state is each node's agreement, of this ``history``, if one looks at it.

    ``remember`` takes a round's updates, and returns the inner products of their nodes' histories, if any are kept.
    """

    filters: Sequence[Filter] = ()
    root: TrustedRoot | None = None
    remember: Callable[[Round], Callable[[], Matrix] | None] | None = None
    history: type[Agreement] = Agreement

    name: ClassVar[str] = "filters"

    def __call__(self, survivors: Survivors, state: Agreement) -> tuple[Survivors, Agreement]:
        """Find the combinations that the filters leave."""
        round_, updates, runs = survivors.round_, survivors.updates, survivors.runs
        require(len(round_) > 0, "updates left by the length screen", 0, "at least 1")
        root = None if self.root is None else self.root.asked(round_, self.filters, LONGEST)
        plain = Vectors(updates.norms, lambda: round_.gram(runs))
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
        vectors = updates.rescaled(Vectors(updates.norms, lambda: plain.gram, beside if root is None else root.beside(beside)))
        if plain.has_gram:  # the agreement has paid for it, and the report's spread and distances come from it
            _ = vectors.gram
        result, weakened = run_filters(self.filters, vectors, survivors.budget, survivors.asked)
        causes = {round_.nodes[i]: Cause(name) for i, name in result.reduced_by.items()}
        if profiled := [i for i, name in result.reduced_by.items() if name == Profile.name]:
            worst = np.argmax(excess(vectors.array_norms, len(profiled)), axis=1)
            causes |= {round_.nodes[i]: Cause(Profile.name, round_.layout.compressed[worst[i]].name) for i in profiled}
        survivors = replace(survivors, root=root, vectors=vectors, rows=result.rows, weakened=weakened)
        shares = survivors.by_node(survivors.shares)  # a filter may give back in the end what it hid from the next
        causes = {node: cause for node, cause in causes.items() if shares[node] < 1 - 1e-9}
        return replace(survivors, causes={**survivors.causes, **causes}), state

    def save(self, state: Agreement) -> RecordDict:
        """Return the agreement's record, if a filter looks at it."""
        return RecordDict({RECORD: state.record()} if any("agreement" in stage.looks_at for stage in self.filters) else {})

    def load(self, records: RecordDict) -> Agreement:
        """Return the agreement among the records, or an empty one."""
        return self.history.restored(records)
