"""`Pipeline`, which puts a strategy's filters and stages in running order, among the stages that every round has."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, cast

from flwr_robustcomp.compressors import Arraywise, Compressor, Identity
from flwr_robustcomp.filters import Bounds, Filter, Matrix, bounds_of, fitted
from flwr_robustcomp.rules import Rule
from flwr_robustcomp.strategies.core.round import Round
from flwr_robustcomp.strategies.defence.context import RunContext
from flwr_robustcomp.strategies.defence.default import WITNESS, in_running_order
from flwr_robustcomp.strategies.defence.filter_chain import FilterChain, HonestMajority, Sketch
from flwr_robustcomp.strategies.defence.length_screen import LengthScreen
from flwr_robustcomp.strategies.defence.sizes import Sizes
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.root.trusted_root import TrustedRoot

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.defence.earlier.agreement import Agreement
    from flwr_robustcomp.strategies.defence.earlier.learnt_weights import LearntWeights
    from flwr_robustcomp.strategies.root.witness import RootWitness

__all__ = ["Pipeline", "has_learnt_weights", "root_stage"]


def root_stage(stages: Sequence[Stage]) -> RootWitness | LearntWeights | None:
    """Return the stage that weights the nodes by the trusted root, if there is one."""
    for stage in stages:
        if stage.learns:
            return cast("RootWitness | LearntWeights", stage)
    return None


def has_learnt_weights(stages: Sequence[Stage]) -> bool:
    """Whether the root's stage is that of release 0.5.0, which runs behind the filters and needs no length screen."""
    stage = root_stage(stages)
    return stage is not None and stage.name != WITNESS


@dataclass(frozen=True)
class Pipeline:
    """The parts of a `RobustCompressed` defence, set up for a number of attackers. It holds no state."""

    sizes: Sizes
    screen: LengthScreen
    sketch: Sketch
    filters: tuple[Filter, ...]
    configured_stages: tuple[Stage, ...]
    configured_trim: int | float
    root: TrustedRoot | None
    context: RunContext
    compressors: Sequence[Compressor]
    remember: Callable[[Round], Callable[[], Matrix] | None]  # see `FilterChain`
    former: bool  # whether the run began before release 0.4.0

    def stages(self) -> list[Stage]:
        """Return all stages in the order in which they run."""
        chain = self._filter_chain()
        sizes = replace(self.sizes, explains_lengths=chain.root is None)
        configured = in_running_order(self.configured_stages, self.sketch.size)
        if has_learnt_weights(configured):
            configured[0] = replace(
                cast("LearntWeights", configured[0]),
                root=self.root,
                step_size=self.context.step_size,
                reads_sizes=sizes.weighting != "equal",
            )

        if self.witness is None:
            stages = [sizes, self.screen, self.sketch, chain, *configured]
        else:  # a majority that the root excludes must not set the length screen
            stages = [sizes, self.witness, self.screen, self.sketch, chain, *configured[1:]]
        if self.former:
            from flwr_robustcomp.strategies.defence.earlier.former import former_stage  # noqa: PLC0415 - not for the default

            return [former_stage(stage) for stage in stages]
        return stages

    @property
    def witness(self) -> RootWitness | None:
        """The stage "root-witness" with its root, if it is configured."""
        stage = root_stage(self.configured_stages)
        if stage is None or stage.name != WITNESS:
            return None
        return replace(cast("RootWitness", stage), root=self.root)

    @property
    def running_filters(self) -> tuple[Filter, ...]:
        """The configured filters; or `HonestMajority` if there are none, and the stages count on a majority."""
        compares_nodes = any(stage.reads_directions for stage in self.configured_stages)
        if compares_nodes and not self.filters and root_stage(self.configured_stages) is None:
            return (HonestMajority(self.configured_trim),)
        return self.filters

    def _filter_chain(self) -> FilterChain:
        root = None
        if root_stage(self.configured_stages) is None:
            root = self.root
        return FilterChain(self.context.trim, self.running_filters, root, self.remember, self._agreement_class())

    def _agreement_class(self) -> type[Agreement] | None:
        """Return the class that tracks the nodes' agreement, if a filter looks at that."""
        if not any("agreement" in filter_.looks_at for filter_ in self.filters):
            return None
        from flwr_robustcomp.strategies.defence.earlier import agreement, probation  # noqa: PLC0415 - not for the default

        if all(isinstance(compressor, Arraywise | Identity) for compressor in self.compressors):
            return agreement.Agreement
        return probation.Probation

    def norm_bound(self, rule: Rule, nodes: int) -> float:
        """Return `RobustCompressed.norm_bound`: the root's, or else the smaller of the stages' and the length screen's."""
        rooted = root_stage(self.configured_stages)
        if rooted is not None:
            last_stages = [stage for stage in self.configured_stages if stage.runs_last and rooted.name == WITNESS]
            return rooted.most * math.prod(stage.norm_bound(1.0, self.context) for stage in last_stages)

        trim = self.context.trim
        filtered = bounds_of(fitted(self.filters, nodes), nodes, yielding=True)
        bound = math.inf
        if self.sketch.size is None:
            bound = rule.norm_bound(filtered, trim)
        if 2 * trim < nodes:
            for stage in in_running_order(self.configured_stages, self.sketch.size):
                bound = stage.norm_bound(bound, self.context)

        factor = self.screen.factor_for(nodes) or math.inf
        screened = Bounds(factor, factor, math.inf, min(filtered.count, nodes - trim), nodes)
        return min(bound, rule.norm_bound(screened, trim))
