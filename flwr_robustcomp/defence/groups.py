"""The defence of several models, which compares an update only with those that enter the same model.

A *group* is the nodes that were sent one model. Nodes with a model of their own form one more group, because a strategy for
personal models usually mixes their updates. The server cannot see where the app's code puts an update. So it limits what the
smaller groups send by all nodes' norms and sizes, which still holds if the strategy mixes the models.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple, TypeVar

import torch
from torch import Tensor

from flwr_robustcomp.defence.budget import FEWEST_DEFENDED
from flwr_robustcomp.defence.measurements import Measurements, Notice, listed, node_label
from flwr_robustcomp.defence.round import JoinedTerms, Outcome, Round, terms_of
from flwr_robustcomp.defence.stage import Defended, States
from flwr_robustcomp.defence.sums import finite_norm, new_buffers, sizes_of
from flwr_robustcomp.defence.update import Group

T = TypeVar("T")

_Run = Callable[[Round, States], Defended]

GROUPS = "groups"
"""The key of the groups' pasts among the stages' states. Those are the largest group's, whose past comes first."""

_NORM_MARGIN = 2.0
"""Outside the largest group, an update may be this many times as long as the (t + 1)-th longest of all."""

_BUFFER_MARGIN = 5.0
"""There, a buffer may move this many times as far as the (t + 1)-th farthest node moves it."""

_TOO_SMALL = (
    "\t> too few nodes train one of the models to outvote a Byzantine one: %s. Its updates are only limited in length, "
    "as are those of any other such model (docs/reference/integration.md#several-models)"
)


class GroupPast(NamedTuple):
    """The nodes that a group has had, and its stages' states."""

    nodes: frozenset[int]
    states: States


class _GroupResult(NamedTuple):
    round_: Round
    outcome: Outcome
    measurements: Measurements
    is_limited: bool  # whether all nodes' norms limit the group's


def groups_in(round_: Round) -> list[Group]:
    """Return the groups that have updates, the largest first. There are none if most nodes have a model of their own."""
    present = [Group(group.nodes.intersection(round_.nodes), group.model) for group in round_.groups]
    shared = [some for some, group in zip(present, round_.groups, strict=True) if some.nodes and len(group.nodes) > 1]
    personal = [some for some, group in zip(present, round_.groups, strict=True) if some.nodes and len(group.nodes) == 1]
    if len(personal) >= max((len(group.nodes) for group in shared), default=0):
        return []
    if personal:
        shared.append(Group(frozenset().union(*(group.nodes for group in personal)), personal[0].model))
    return sorted(shared, key=lambda group: -len(group.nodes))


def defend_groups(
    round_: Round, groups: Sequence[Group], states: States, trims: Sequence[int | float], defend: _Run, average: _Run
) -> Defended:
    """``defend`` each group by itself, or ``average`` one that is too small for that.

    The step is the mean of the groups' steps, and each term belongs to its own group's.
    """
    earlier: Sequence[GroupPast] = states.get(GROUPS, ())
    states = {name: state for name, state in states.items() if name != GROUPS}
    budget = replace(round_.budget, rounds_down=True)
    attackers = min(max(map(budget.expected, trims), default=0), (len(round_) - 1) // 2)
    largest_size = _vouched([update.weight for update in round_.updates], attackers)
    pasts = [GroupPast(earlier[0].nodes if earlier else frozenset(), states), *earlier[1:]]
    results = []
    next_pasts = []
    for group in groups:
        is_largest = group is groups[0]
        past = _past_of(group, pasts)
        part = _part_of(round_, group, math.inf if is_largest else largest_size)
        defended = defend(part, past.states) if len(part) >= FEWEST_DEFENDED or not trims else None
        if defended is not None and isinstance(defended.outcome, Outcome):
            results.append(_GroupResult(part, defended.outcome, defended.measurements, is_limited=not is_largest))
            group_states = defended.states
        else:
            results.append(_averaged(part, average))
            group_states = past.states
        next_pasts.append(GroupPast(past.nodes.difference(round_.nodes) | group.nodes, group_states))

    outcome = _joined(round_, results, attackers)
    measurements = _joined_measurements([result.measurements for result in results], outcome.sizes)
    return Defended(outcome, {**next_pasts[0].states, GROUPS: next_pasts}, measurements)


def _averaged(round_: Round, average: _Run) -> _GroupResult:
    mean = average(round_, {})
    if not isinstance(mean.outcome, Outcome):
        raise mean.outcome
    notice = Notice("small group", _TOO_SMALL % listed([node_label(node, round_.labels) for node in round_.nodes]))
    return _GroupResult(round_, mean.outcome, replace(mean.measurements, notices=[notice]), is_limited=True)


def _past_of(group: Group, pasts: Sequence[GroupPast]) -> GroupPast:
    """Return the past in which most of a group's nodes were. So a node keeps its standing when its group splits."""
    return max(pasts, key=lambda past: len(past.nodes & group.nodes))


def _part_of(round_: Round, group: Group, largest_size: float) -> Round:
    """Return a group's round. The other nodes count as absent, because all attackers may be in this group."""
    updates = [
        replace(update, weight=min(update.weight, largest_size)) for update in round_.updates if update.node_id in group.nodes
    ]
    absent = round_.absent + round_.missing + len(round_) - len(updates)
    return replace(round_, model=group.model, updates=updates, asked=len(updates), missing=0, absent=absent, needs_terms=True)


def _vouched(values: Iterable[float], attackers: int) -> float:
    """Return the (``attackers`` + 1)-th largest value, which is at most an honest node's."""
    return sorted(values)[-1 - attackers]


def _merged(mappings: Iterable[Mapping[int, T]]) -> dict[int, T]:
    return dict(sorted(item for mapping in mappings for item in mapping.items()))


def _joined(round_: Round, groups: Sequence[_GroupResult], attackers: int) -> Outcome:
    """Return the outcome of the whole round."""
    outcomes = [group.outcome for group in groups]
    counted = _merged(outcome.sizes for outcome in outcomes)
    sizes = sizes_of(round_.updates, counted)
    weights = _merged(dict(zip(group.round_.nodes, group.outcome.weights, strict=True)) for group in groups)
    total = sum(sizes[node] for node, weight in weights.items() if weight > 0)
    norms = dict(zip(round_.nodes, round_.norms(), strict=True))
    longest = _NORM_MARGIN * _vouched(norms.values(), attackers)

    survived = _merged(outcome.survived for outcome in outcomes)
    scaled_terms = {}
    buffers: dict[int, Mapping[str, Tensor]] = {}
    step = torch.zeros(round_.layout.dim, dtype=round_.layout.working_dtype, device="cpu")
    for group in groups:
        kept = [node for node in group.round_.nodes if weights[node] > 0]
        share = sum(sizes[node] for node in kept) / total
        terms = terms_of(group.outcome, kept)
        group_step = torch.zeros_like(step)
        for node in kept:
            shortening = longest / norms[node] if group.is_limited and norms[node] > longest else 1.0
            group_step.add_(terms[node], alpha=shortening)
            scaled_terms[node] = (terms, share * shortening)
            weights[node] *= share * shortening
            survived[node] = survived.get(node, 1.0) * shortening
        step.add_(group_step, alpha=share)
        buffers |= dict.fromkeys(group.round_.nodes, _buffers_of(group, groups, attackers))

    return replace(
        outcomes[0],
        step=step,
        weights=[weights[node] for node in round_.nodes],
        norms=_merged(outcome.norms for outcome in outcomes),
        threshold=None,
        survived=survived,
        unclipped=_merged(outcome.unclipped or {} for outcome in outcomes),
        filtered=_merged(outcome.filtered for outcome in outcomes),
        terms=JoinedTerms(scaled_terms).itself,
        sizes=counted,
        credited_sizes=_merged(outcome.credited_sizes for outcome in outcomes),
        buffers=buffers[groups[0].round_.nodes[0]],
        buffers_by_node=buffers,
    )


def _buffers_of(group: _GroupResult, groups: Sequence[_GroupResult], attackers: int) -> Mapping[str, Tensor]:
    """Return a group's next buffers. In a limited group, one that would move too far stays as it is."""
    round_ = group.round_
    buffers = group.outcome.buffers
    if buffers is None:
        buffers = new_buffers(round_.updates, round_.layout, round_.model, None if attackers else group.outcome.weights)
    if not (group.is_limited and attackers):
        return buffers

    def is_near(name: str) -> bool:
        moves = [
            _distance((update.buffers | update.exact).get(name, other.round_.model[name]), other.round_.model[name])
            for other in groups
            for update in other.round_.updates
        ]
        return _distance(buffers[name], round_.model[name]) <= _BUFFER_MARGIN * _vouched(moves, attackers)

    return {name: array if is_near(name) else round_.model[name] for name, array in buffers.items()}


def _distance(first: Tensor, second: Tensor) -> float:
    return finite_norm((first.double() - second.double()).reshape(-1))


def _joined_measurements(by_group: Sequence[Measurements], sizes: Mapping[int, float]) -> Measurements:
    """Return the largest group's measurements, with all nodes' ``sizes``, symptoms and excuses, and all notices."""
    return replace(
        by_group[0],
        symptoms=_merged(measurements.symptoms for measurements in by_group),
        excused={node for measurements in by_group for node in measurements.excused},
        sizes=sizes,
        notices=[notice for measurements in by_group for notice in measurements.notices],
    )
