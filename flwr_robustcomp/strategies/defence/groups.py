"""`GroupedDefence`, which compares an update only with those that enter the same model.

A *group* is the nodes that were sent one model. Nodes with a model of their own form one more group, because a strategy for
personal models usually mixes their updates. The server cannot see where the app's code puts an update. So it limits what the
smaller groups send by all nodes' norms and sizes, which still holds if the strategy mixes the models.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, NamedTuple, TypeVar

import torch
from flwr.app import RecordDict
from pydantic import Field
from torch import Tensor

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.rules import Mean
from flwr_robustcomp.strategies.core.filtering import FEWEST_DEFENDED
from flwr_robustcomp.strategies.core.next_model import finite_norm, new_buffers, sizes_of
from flwr_robustcomp.strategies.core.round import Outcome, Round
from flwr_robustcomp.strategies.core.terms import JoinedTerms, terms_of
from flwr_robustcomp.strategies.defence.chain import Defence, DefenceResult, States
from flwr_robustcomp.strategies.defence.stage import Notice
from flwr_robustcomp.strategies.monitoring.symptoms import Evidence
from flwr_robustcomp.strategies.replies.validation import Group
from flwr_robustcomp.strategies.report import listed, node_label
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.strategies.server_step import Plain
from flwr_robustcomp.wire.typed_record import TypedRecord

__all__ = ["GroupedDefence", "has_groups", "load_groups", "save_groups"]

T = TypeVar("T")

_NAME = "groups"
"""The key of the groups' pasts among the stages' states. Those are the largest group's, whose past comes first."""

_RECORD = "robustcomp.groups"

_NORM_MARGIN = 2.0
"""Outside the largest group, an update may be this many times as long as the (t + 1)-th longest of all."""

_BUFFER_MARGIN = 5.0
"""There, a buffer may move this many times as far as the (t + 1)-th farthest node moves it."""

_TOO_SMALL = (
    "\t> too few nodes train one of the models to outvote a Byzantine one: %s. Its updates are only limited in length, "
    "as are those of any other such model (docs/reference/integration.md#several-models)"
)


class _Past(NamedTuple):
    """The nodes that a group has had, and its stages' states."""

    nodes: frozenset[int]
    states: States


class _Defended(NamedTuple):
    round_: Round
    outcome: Outcome
    result: DefenceResult
    is_limited: bool  # whether all nodes' norms limit the group's


def has_groups(groups: Sequence[Group], states: States) -> bool:
    """Whether the nodes get different models in this round, or have before."""
    return len(groups) > 1 or _NAME in states


@dataclass(frozen=True)
class GroupedDefence:
    """Runs a ``defence`` on each group by itself. ``groups`` has the nodes of each distinct model."""

    defence: Defence
    groups: Sequence[Group]

    def run(
        self,
        round_: Round,
        plan: RoundPlan,
        states: States,
        moments: Mapping[str, Tensor],
        evidence: Evidence,
    ) -> DefenceResult:
        """Do as `Defence.run`. The step is the mean of the groups' steps, and each term belongs to its own group's."""
        earlier: Sequence[_Past] = states.get(_NAME, ())
        states = {name: value for name, value in states.items() if name != _NAME}
        groups = self._groups_in(round_)
        if len(groups) < 2:
            return self.defence.run(round_, plan, states, moments, evidence)

        budget = replace(round_.budget, rounds_down=True)
        attackers = min(max(map(budget.expected, self.defence.trims), default=0), (len(round_) - 1) // 2)
        largest_size = _vouched([update.weight for update in round_.updates], attackers)
        pasts = [_Past(earlier[0].nodes if earlier else frozenset(), states), *earlier[1:]]
        defended = []
        next_pasts = []
        for group in groups:
            is_largest = group is groups[0]
            past = _past_of(group, pasts)
            part = _part_of(round_, group, math.inf if is_largest else largest_size)
            defended.append(self._defend(part, plan, past.states, evidence, is_largest=is_largest))
            next_pasts.append(_Past(past.nodes.difference(round_.nodes) | group.nodes, defended[-1].result.states))

        outcome = _joined(round_, defended, attackers)
        next_states = {**next_pasts[0].states, _NAME: next_pasts}
        notices = [notice for group in defended for notice in group.result.notices]
        evidence = _joined_evidence([group.result.evidence for group in defended], outcome.sizes)
        return DefenceResult(outcome, next_states, evidence, notices)

    def _groups_in(self, round_: Round) -> list[Group]:
        """Return the groups that have updates, the largest first. There are none if the step is no plain mean."""
        defence = self.defence
        if type(defence.rule) is not Mean or type(defence.optimiser) is not Plain or defence.root is not None:
            return []
        present = [Group(group.nodes.intersection(round_.nodes), group.model) for group in self.groups]
        shared = [some for some, group in zip(present, self.groups, strict=True) if some.nodes and len(group.nodes) > 1]
        personal = [some for some, group in zip(present, self.groups, strict=True) if some.nodes and len(group.nodes) == 1]
        if len(personal) >= max((len(group.nodes) for group in shared), default=0):
            return []
        if personal:
            shared.append(Group(frozenset().union(*(group.nodes for group in personal)), personal[0].model))
        return sorted(shared, key=lambda group: -len(group.nodes))

    def _defend(self, round_: Round, plan: RoundPlan, states: States, evidence: Evidence, *, is_largest: bool) -> _Defended:
        """Run the defence on one group. If that is too small for it, take the group's mean."""
        if len(round_) >= FEWEST_DEFENDED or not self.defence.trims:
            result = self.defence.run(round_, plan, states, {}, evidence)
            if isinstance(result.outcome, Outcome):
                return _Defended(round_, result.outcome, result, is_limited=not is_largest)
        mean = replace(self.defence, trim=0, filters=(), stages=(), length_screen=None, sketch=None, memory=None)
        result = mean.run(round_, plan, {}, {}, evidence)
        if not isinstance(result.outcome, Outcome):
            raise result.outcome
        notice = Notice("small group", _TOO_SMALL % listed([node_label(node, round_.labels) for node in round_.nodes]))
        return _Defended(round_, result.outcome, replace(result, states=states, notices=[notice]), is_limited=True)


def _past_of(group: Group, pasts: Sequence[_Past]) -> _Past:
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


def _joined(round_: Round, groups: Sequence[_Defended], attackers: int) -> Outcome:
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


def _buffers_of(group: _Defended, groups: Sequence[_Defended], attackers: int) -> Mapping[str, Tensor]:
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


def _joined_evidence(by_group: Sequence[Evidence], sizes: Mapping[int, float]) -> Evidence:
    """Return the largest group's evidence, with all nodes' ``sizes``, and those that the stages have named or excused."""
    symptoms = _merged(evidence.from_stages or {} for evidence in by_group)
    excused = [node for evidence in by_group for node in evidence.excused]
    return replace(by_group[0], from_stages=symptoms or by_group[0].from_stages, excused=excused, sizes=sizes)


# -- checkpoints ---------------------------------------------------------------------------------------------------------


class _Stored(TypedRecord):
    is_mixed: bool = False  # a part of the format, which nothing reads
    nodes: Annotated[tuple[Annotated[int, Field(ge=0)], ...], Field(strict=False)] = ()
    groups: Annotated[tuple[Annotated[int, Field(ge=0)], ...], Field(strict=False)] = ()  # an index for each of the nodes


def _prefix(index: int) -> str:
    return f"{_RECORD}.{index}."


def save_groups(defence: Defence, states: States) -> RecordDict:
    """Return the records of the groups, apart from the states of the largest."""
    pasts: Sequence[_Past] = states.get(_NAME, ())
    if not pasts:
        return RecordDict()
    members = [(node, index) for index, past in enumerate(pasts) for node in sorted(past.nodes)]
    nodes = tuple(node for node, _ in members)
    stored = _Stored(nodes=nodes, groups=tuple(index for _, index in members))
    records = RecordDict({_RECORD: stored.record()})
    for index, past in enumerate(pasts[1:], start=1):
        records.update({_prefix(index) + name: record for name, record in defence.save(past.states).items()})
    return records


def load_groups(defence: Defence, records: RecordDict) -> States:
    """Return the state that `save_groups` wrote, as an entry for the stages' states; or raise `ConfigurationError`."""
    stored = _Stored.in_checkpoint(records, _RECORD)
    if stored is None:
        return {}
    require(len(stored.groups) == len(stored.nodes), f"{_RECORD}.groups", len(stored.groups), "one for each node")
    pasts = []
    for index in sorted(set(stored.groups)):
        nodes = frozenset(node for node, group in zip(stored.nodes, stored.groups, strict=True) if group == index)
        prefix = _prefix(index)
        own = {name.removeprefix(prefix): record for name, record in records.items() if name.startswith(prefix)}
        pasts.append(_Past(nodes, defence.load(RecordDict(own))))
    return {_NAME: pasts}
