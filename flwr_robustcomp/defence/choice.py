"""`StageChoice`, which turns a user's settings into the stages of a `Defence`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal, Self

from flwr_robustcomp.defence.budget import Weighting, checked_length_screen
from flwr_robustcomp.defence.chain import Defence
from flwr_robustcomp.defence.default import (
    DEFENCE,
    Chain,
    StageChanges,
    VectorKind,
    default_chain,
    in_running_order,
    is_strict,
    parse_chain,
    with_changes,
    with_root_stage,
)
from flwr_robustcomp.defence.filter_chain import Filters, Memory, root_filters
from flwr_robustcomp.defence.length_screen import LengthScreen
from flwr_robustcomp.defence.majority import HonestMajority
from flwr_robustcomp.defence.server_step import Plain, ServerStep
from flwr_robustcomp.defence.sizes import Sizes
from flwr_robustcomp.defence.stage import Stage
from flwr_robustcomp.defence.survivors import Root
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Filter
from flwr_robustcomp.filters.rules import Mean, Rule
from flwr_robustcomp.roster import Roster

_MEAN = Mean()
_PLAIN = Plain()


@dataclass(frozen=True)
class StageChoice:
    """The filters and stages that a user's settings come to, with the weighting and the length screen that fit them.

    Attributes
    ----------
    filters, stages, weighting, length_screen
        As the attributes of `RobustCompressed`. The ``stages`` are those that a user can add or remove.
    defaults : frozenset of str
        Those of "filters", "weighting" and "length_screen" that the user has not set.
    is_strict, clips_norms : bool
        What the stages are, or were before the user's changes. Removing one stage must not change other settings.
    """

    filters: tuple[Filter, ...]
    stages: tuple[Stage, ...]
    weighting: Weighting
    length_screen: float | None
    defaults: frozenset[str]
    is_strict: bool
    clips_norms: bool

    @classmethod
    def of(
        cls,
        chain: Chain | None,
        changes: StageChanges | None,
        trim: int | float,
        *,
        strict: bool = False,
        rule: Rule = _MEAN,
        rooted: bool = False,
        vectors: VectorKind = "updates",
        weighting: Weighting | None = None,
        length_screen: float | Literal["auto"] | None = "auto",
    ) -> Self:
        """Resolve the settings of `RobustCompressed`, or raise `ConfigurationError`. Without a ``chain``, take the default."""
        is_unset = {"filters": chain is None, "weighting": weighting is None, "length_screen": length_screen == "auto"}
        is_mean = type(rule) is Mean
        if chain is None:
            require(not (rooted and rule.by_coordinate), "rule", rule.name, "mean with a root")
            chain = default_chain(vectors, mean=is_mean, rooted=rooted, strict=strict)
        filters, listed = parse_chain(chain, trim)
        if rooted and not root_filters(filters):
            listed = with_root_stage(listed, trim)
        stages = listed
        if changes is not None:
            _, stages = parse_chain(with_changes(listed, changes), trim)

        serves_rule = is_mean or all(stage.serves_any_rule for stage in stages)
        require(serves_rule, "rule", rule.name, f"mean with the filters {_names(stages)}")
        has_strict_stages = is_strict(_names(listed))
        allowed = "false without the default stages, as beside other filters, a robust rule or a DP wrapper"
        require(not strict or has_strict_stages, "strict", strict, allowed)

        clips_norms = any(stage.limits_norms for stage in (*listed, *stages))
        if weighting is None:
            weighting = "vouched" if clips_norms else "equal"
        defaults = frozenset(name for name, unset in is_unset.items() if unset)
        factor = _screen_factor(length_screen, filters, trim)
        return cls(filters, stages, weighting, factor, defaults, has_strict_stages, clips_norms)

    @property
    def root_stage(self) -> str | None:
        """The name of the stage that weights the nodes by the root, if there is one."""
        return next((stage.name for stage in self.stages if stage.uses_root), None)

    def defence(
        self,
        trim: int | float,
        seed: int,
        *,
        rule: Rule = _MEAN,
        optimiser: ServerStep = _PLAIN,
        root: Root | None = None,
        roster: Roster | None = None,
        sketch: int | None = None,
        memory: Memory | None = None,
    ) -> Defence:
        """Return the defence that runs these stages, among those that every round has."""
        ordered = in_running_order(self.stages, sketch)
        stages = [
            self._sizes(Roster() if roster is None else roster, has_root_filter=root is not None and not self.root_stage),
            *(stage for stage in ordered if stage.runs_first),
            self._screen(),
        ]
        if self.filters or sketch:
            stages.append(Filters(filters=self.filters, sketch=sketch, memory=memory))
        if any(stage.reads_directions for stage in ordered) and not self.filters and not self.root_stage:
            stages.append(HonestMajority(trim))
        stages += [stage for stage in ordered if not stage.runs_first]
        return Defence(tuple(stages), trim, self.clips_norms, rule, optimiser, seed, root)

    def _sizes(self, roster: Roster, *, has_root_filter: bool) -> Sizes:
        ignores_sizes = "weighting" in self.defaults and self.weighting == "equal" and not roster.smallest
        lists_defaults = "filters" not in self.defaults and any(stage.name in DEFENCE.split("+") for stage in self.stages)
        return Sizes(0, self.weighting, roster, explains_lengths=not has_root_filter, warns=ignores_sizes and lists_defaults)

    def _screen(self) -> LengthScreen:
        before_clipping = any(stage.limits_norms for stage in self.stages)
        clips_buffers = before_clipping and any(stage.name == "array-limit" for stage in self.stages)  # it is that stage's part
        screen = LengthScreen(factor=self.length_screen, before_clipping=before_clipping, clips_buffers=clips_buffers)
        if "length_screen" not in self.defaults:
            return replace(screen, factor_of_two=None)
        return replace(screen, hears_stages=before_clipping and not self.filters)


def _names(stages: Sequence[Stage]) -> str:
    return "+".join(stage.name for stage in stages)


def _screen_factor(setting: float | Literal["auto"] | None, filters: Sequence[Filter], trim: int | float) -> float | None:
    factor = None
    if setting != "auto":
        factor = checked_length_screen(setting)
    elif trim or any(filter_.trim for filter_ in filters):
        factor = LengthScreen.factor
    if any(filter_.trusts_root for filter_ in filters):
        return None  # the median norm is meaningless if most nodes may be Byzantine
    return factor
