"""The stages of a round's defence. Each takes the `Survivors` of the one before, and returns those for the next."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Beside, Filter, Profile, Vectors
from flwr_robustcomp.filters.profile import excess
from flwr_robustcomp.strategies.core.filtering import LONGEST, run_filters
from flwr_robustcomp.strategies.core.sketch import choose_runs, misleading, shown
from flwr_robustcomp.strategies.defence.survivors import Cause, Survivors
from flwr_robustcomp.strategies.trusted_root import TrustedRoot

__all__ = ["FilterChain", "LengthScreen", "Sketch", "Stage"]

Stage = Callable[[Survivors], Survivors]


@dataclass(frozen=True)
class LengthScreen:
    """Drop what is longer than ``factor`` times the median norm; without a factor, only what would overflow."""

    trim: int
    factor: float | None

    name: ClassVar[str] = "length-screen"

    def __call__(self, survivors: Survivors) -> Survivors:
        """Drop them."""
        return survivors.without(survivors.updates.overlong(self.trim, self.factor), self.name)


@dataclass(frozen=True)
class Sketch:
    """Choose about ``size`` coordinates for the inner products, and drop the updates that these misrepresent.

    If the typical update is misrepresented, or one that may not be dropped, the round uses all coordinates.
    """

    size: int | None
    seed: int
    may_drop: Callable[[int], bool]

    name: ClassVar[str] = "sketch"

    def __call__(self, survivors: Survivors) -> Survivors:
        """Choose the runs."""
        round_ = survivors.round_
        compressors, sizes = [s.compressor for s in round_.spans], [s.stop - s.start for s in round_.spans]
        runs = choose_runs(sizes, self.size, self.seed, round_.number)
        if runs is None or all(compressor.flat for compressor in compressors) or not round_.updates:
            return replace(survivors, runs=runs)
        hidden = misleading(survivors.updates.norms, shown(compressors, [update.payloads for update in round_.updates], runs))
        if hidden is None:
            return survivors
        misled = [node for node, out in zip(round_.nodes, hidden, strict=True) if out]
        return replace(survivors, runs=runs).without(misled, self.name) if all(map(self.may_drop, misled)) else survivors


@dataclass(frozen=True)
class FilterChain:
    """Run filters on norms and inner products. ``remember`` returns the histories that they may look at.

    ``asked`` counts the nodes that were asked and did not abstain.
    """

    filters: Sequence[Filter]
    root: TrustedRoot | None
    remember: Callable[[Survivors, Vectors], Beside]
    asked: int

    def __call__(self, survivors: Survivors) -> Survivors:
        """Find the combinations that the filters leave."""
        round_, updates = survivors.round_, survivors.updates
        require(len(round_) > 0, "updates left by the length screen", 0, "at least 1")
        root = None if self.root is None else self.root.asked(round_, self.filters, LONGEST)
        plain = Vectors(updates.norms, lambda: round_.gram(survivors.runs))
        beside = replace(
            self.remember(survivors, plain),
            signs=round_.signs,
            array_norms=round_.array_norms,
            weights=updates.weights,
            dimension=round_.layout.dim,
        )
        vectors = updates.rescaled(Vectors(updates.norms, lambda: plain.gram, beside if root is None else root.beside(beside)))
        result, weakened = run_filters(self.filters, vectors, survivors.budget, self.asked)
        causes = {round_.nodes[i]: Cause(name) for i, name in result.reduced_by.items()}
        if profiled := [i for i, name in result.reduced_by.items() if name == Profile.name]:
            worst = np.argmax(excess(vectors.array_norms, len(profiled)), axis=1)
            causes |= {round_.nodes[i]: Cause(Profile.name, round_.layout.compressed[worst[i]].name) for i in profiled}
        survivors = replace(survivors, root=root, vectors=vectors, rows=result.rows, weakened=weakened)
        shares = survivors.by_node(survivors.shares)  # a filter may give back in the end what it hid from the next
        return replace(survivors, causes={**survivors.causes, **{n: c for n, c in causes.items() if shares[n] < 1 - 1e-9}})
