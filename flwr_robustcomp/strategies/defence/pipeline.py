"""`Pipeline`, which puts a strategy's filters and stages in running order, among the stages that every round has."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from flwr_robustcomp.compressors import Compressor
from flwr_robustcomp.filters import Bounds, Filter, Matrix, bounds_of, fitted
from flwr_robustcomp.rules import Rule
from flwr_robustcomp.strategies.core.round import Round
from flwr_robustcomp.strategies.defence.context import RunContext
from flwr_robustcomp.strategies.defence.filter_chain import FilterChain, HonestMajority, Sketch, agreement_class
from flwr_robustcomp.strategies.defence.length_screen import LengthScreen
from flwr_robustcomp.strategies.defence.sizes import Sizes
from flwr_robustcomp.strategies.defence.stage import Stage

__all__ = ["Pipeline", "root_stage"]


def root_stage(stages: Sequence[Stage]) -> Stage | None:
    """Return the stage that weights the nodes by the root, if there is one."""
    return next((stage for stage in stages if stage.learns), None)


@dataclass(frozen=True)
class Pipeline:
    """The parts of a `RobustCompressed` defence, set up for a number of attackers. It holds no state."""

    sizes: Sizes
    screen: LengthScreen
    sketch: Sketch
    filters: tuple[Filter, ...]
    chain: Sequence[Stage]  # the stages that a user can add or remove, in running order
    configured_trim: int | float
    context: RunContext
    compressors: Sequence[Compressor]
    remember: Callable[[Round], Callable[[], Matrix] | None]  # see `FilterChain`

    def stages(self) -> list[Stage]:
        """Return all stages in the order in which they run."""
        filter_chain = self._filter_chain()
        sizes = replace(self.sizes, explains_lengths=filter_chain.root is None)
        prepared = [stage.for_chain(self.chain, self.context) for stage in self.chain]
        first = [stage for stage in prepared if stage.runs_first]
        later = [stage for stage in prepared if not stage.runs_first]
        return [sizes, *first, self.screen, self.sketch, filter_chain, *later]

    @property
    def running_filters(self) -> tuple[Filter, ...]:
        """The configured filters; or `HonestMajority` if there are none, and the stages count on a majority."""
        compares_nodes = any(stage.reads_directions for stage in self.chain)
        if compares_nodes and not self.filters and root_stage(self.chain) is None:
            return (HonestMajority(self.configured_trim),)
        return self.filters

    def _filter_chain(self) -> FilterChain:
        root = None
        if root_stage(self.chain) is None:
            root = self.context.root
        history = agreement_class(self.filters, self.compressors)
        return FilterChain(self.context.trim, self.running_filters, root, self.remember, history)

    def norm_bound(self, rule: Rule, nodes: int) -> float:
        """Return `RobustCompressed.norm_bound`: the root's, or else the smaller of the stages' and the length screen's."""
        if root_stage(self.chain) is not None:  # the limits between the first and the last stage count on a majority
            return self._bound_after([stage for stage in self.chain if stage.learns or stage.runs_last], math.inf)

        trim = self.context.trim
        filtered = bounds_of(fitted(self.filters, nodes), nodes, yielding=True)
        bound = math.inf
        if self.sketch.size is None:
            bound = rule.norm_bound(filtered, trim)
        if 2 * trim < nodes:
            bound = self._bound_after(self.chain, bound)

        factor = self.screen.factor_for(nodes) or math.inf
        screened = Bounds(factor, factor, math.inf, min(filtered.count, nodes - trim), nodes)
        return min(bound, rule.norm_bound(screened, trim))

    def _bound_after(self, stages: Sequence[Stage], bound: float) -> float:
        for stage in stages:
            bound = stage.norm_bound(bound, self.context)
        return bound
