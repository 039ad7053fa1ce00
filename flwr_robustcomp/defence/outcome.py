"""The way from the last stage's `Survivors` to an `Outcome`: the server's step, and who was dropped or clipped, and why."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from torch import Tensor

from flwr_robustcomp.compressors.arraywise import Arraywise
from flwr_robustcomp.compressors.implicit_gram import ImplicitGram
from flwr_robustcomp.defence.budget import distances, largest_kept_norm, verdicts
from flwr_robustcomp.defence.measurements import Measurements
from flwr_robustcomp.defence.round import Outcome, Round, SkippedRound
from flwr_robustcomp.defence.server_step import Plain, ServerStep, StepState
from flwr_robustcomp.defence.stage import Stage
from flwr_robustcomp.defence.summation import clipped_sum, clipped_terms, ruled_sum
from flwr_robustcomp.defence.sums import StepVector, SumByArray, as_dense
from flwr_robustcomp.defence.survivors import Cause, Directions, ExcusedDrops, LoneArrays, Survivors
from flwr_robustcomp.defence.verdicts import Verdict
from flwr_robustcomp.filters import Filter, Matrix
from flwr_robustcomp.filters.rules import Mean, Rule
from flwr_robustcomp.filters.rules.base import surviving_shares
from flwr_robustcomp.filters.similarity import spread_seen
from flwr_robustcomp.filters.vectors import Implicit, Vectors
from flwr_robustcomp.ops.norms import vector_norm
from flwr_robustcomp.randomness import generator

_FEW = 128
"""Up to so many replies of `Arraywise`, a Gram matrix costs less than a round's products with it."""

_FEW_DECODED = 512
"""The same for other compressors."""


class Aggregate(NamedTuple):
    """The survivors' combination, before the server optimiser."""

    vector: Tensor | SumByArray | None  # None for a plain weighted sum, which is later computed array by array
    rule_shares: Matrix  # (k,): the fraction of each of `Survivors.combinations` that the rule kept


class Step(NamedTuple):
    """The vector that the server subtracts from the model, and what else its computation gives."""

    vector: StepVector
    state: StepState  # of the server optimiser
    rule_shares: Matrix  # as in `Aggregate`
    terms: Callable[[], Mapping[int, Tensor]] | None = None
    aggregate_norm: float | None = None  # as in `Outcome`


def combine(survivors: Survivors, rule: Rule, trim: int | float, optimiser: ServerStep) -> Aggregate:
    """Combine the survivors by ``rule``, in the cheapest form that the server ``optimiser`` can take."""
    reference = survivors.filtered.reference
    is_mean = type(rule) is Mean
    is_plain = _is_plain(survivors, optimiser)
    rule_shares = np.ones(len(survivors.combinations))
    total: Tensor | SumByArray
    if not is_mean and (survivors.is_clipped or LoneArrays in survivors.notes):  # also where the limit cut nothing
        total, rule_shares = ruled_sum(survivors, rule, survivors.budget.left(trim))
    elif survivors.is_clipped:
        total = clipped_sum(survivors).step if is_plain else clipped_sum(survivors).total
    elif is_mean and is_plain:
        return Aggregate(None, rule_shares)
    else:
        total, rule_shares = survivors.round_.combine(rule, np.asarray(survivors.combinations), survivors.budget.left(trim))

    if reference is not None:
        total = reference.joined(as_dense(total))
    return Aggregate(total, rule_shares)


def compute_step(survivors: Survivors, aggregate: Aggregate, rule: Rule, optimiser: ServerStep, state: StepState) -> Step:
    """Apply the server optimiser to the survivors' ``aggregate``. This may scale that, and their cached sum, in place."""
    round_ = survivors.round_
    total, rule_shares = aggregate
    if total is None:
        return Step(round_.packed_sum(survivors.weights.tolist(), optimiser.step_size), state, rule_shares)
    if _is_plain(survivors, optimiser):
        terms = None
        if type(rule) is Mean:
            terms = functools.partial(clipped_terms, survivors, optimiser.step_size)
        if isinstance(total, SumByArray):
            total = replace(total, scale=optimiser.step_size)
        elif optimiser.step_size != 1:
            total.mul_(optimiser.step_size)
        return Step(total, state, rule_shares, terms)

    dense = as_dense(total)
    aggregate_norm = None if type(optimiser) is Plain else vector_norm(dense, 2)
    vector, state = optimiser.apply(dense, state, round_.number)
    return Step(vector, state, rule_shares, aggregate_norm=aggregate_norm)


def _is_plain(survivors: Survivors, optimiser: ServerStep) -> bool:
    """Whether the step is a multiple of the survivors' combination."""
    return type(optimiser) is Plain and survivors.filtered.reference is None


def outcome_of(survivors: Survivors, step: Step, norms: dict[int, float], filters: Sequence[Filter]) -> Outcome:
    """Return a step with its account, and the root's buffers if a filter trusts it. ``norms`` include the dropped updates."""
    vectors = _reported_vectors(survivors)
    reference = survivors.filtered.reference
    causes = _causes(survivors)
    filter_shares = _filter_shares(survivors, step)
    survived = survivors.by_node(filter_shares * _unclipped_shares(survivors))
    filtered: dict[int, Verdict] = {}
    if causes:
        stage_names = {node: cause.stage for node, cause in causes.items()}
        distance_of = survivors.by_node(distances(vectors, filter_shares * survivors.stage_shares))
        for node, verdict in verdicts(stage_names, norms, survived, distance_of).items():
            filtered[node] = replace(verdict, array=causes[node].array)

    zeros = dict.fromkeys(norms, 0.0)
    coefficients = (survivors.combinations * step.rule_shares[:, None]).mean(axis=0)
    weights = zeros | survivors.by_node(coefficients)
    dropped_as_wholes = [node for node in norms.keys() - survivors.round_.nodes if causes[node].array is None]
    attackers_left = max(0, survivors.context.trim - survivors.budget.spent)
    return Outcome(
        step.vector,
        list(weights.values()),
        norms=norms,
        threshold=largest_kept_norm(norms, dropped_as_wholes),
        state=step.state,
        weakened=survivors.filtered.weakened,
        survived=zeros | survived,
        unclipped=survivors.by_node(clipped_sum(survivors).shares) if survivors.is_clipped else {},
        spread=spread_seen(filters, vectors, attackers_left),
        buffers=None if reference is None else reference.buffers,
        filtered=filtered,
        terms=step.terms,
        has_momentum=survivors.momentum_by_array is not None,
        aggregate_norm=step.aggregate_norm,
    )


def _reported_vectors(survivors: Survivors) -> Vectors:
    """Return the updates with the inner products for the report's spread and distances, if a stage has compared them.

    Nothing else needs these products, so estimates will do.
    """
    round_ = survivors.round_
    vectors = survivors.filtered.vectors
    if vectors is None:
        vectors = survivors.updates.rescaled(Vectors(np.array(round_.norms()), round_.gram))
    if survivors.directions is None or vectors.has_gram:
        return vectors
    has_reported_norms = any(update.reported_norm is not None for update in round_.updates)
    if not (survivors.filtered.is_sketched or has_reported_norms):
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


def _pair_keys(round_: Round, seed: int) -> Matrix:
    """Draw the secret numbers that choose the updates whose pairs stand for those of a large round."""
    return generator(seed, "sample of pairs", round_=round_.number).random(len(round_))


def _causes(survivors: Survivors) -> dict[int, Cause]:
    """Return, by node id, the stage to name for each update that was dropped or clipped hard."""
    if survivors.is_clipped:
        return clipped_sum(survivors).causes | dict(survivors.causes)
    return dict(survivors.causes)


def _filter_shares(survivors: Survivors, step: Step) -> Matrix:
    """Return the fraction of each update that the filters and the rule have kept, shape (m,)."""
    if survivors.is_weighted_mean:
        return survivors.shares
    return surviving_shares(survivors.combinations, step.rule_shares)


def _unclipped_shares(survivors: Survivors) -> Matrix:
    """Return the fraction of each update that the stages behind the filters have kept, shape (m,)."""
    if survivors.is_clipped:
        return survivors.stage_shares * clipped_sum(survivors).shares
    return survivors.stage_shares


def with_buffers_and_reports(
    outcome: Outcome, stages: Sequence[Stage], round_: Round, survivors: Survivors, measurements: Measurements
) -> Outcome:
    """Let each of the ``stages`` that have run set the buffers, and add to the report and to the ``measurements``."""
    lone_arrays = survivors.note(LoneArrays)
    if lone_arrays is not None and survivors.is_clipped:
        measurements.silenced = lone_arrays.trainers
    measurements.excused.update((survivors.note(ExcusedDrops) or ExcusedDrops()).nodes)
    for stage in reversed(stages):
        buffers = stage.next_buffers(round_, survivors, outcome)
        if buffers is not None:
            outcome = replace(outcome, buffers=buffers)
        outcome = stage.add_to_report(round_, survivors, outcome, measurements)
    return outcome


def skipped_round(why: str, survivors: Survivors, norms: dict[int, float]) -> SkippedRound:
    """Return the exception that skips a round, with the updates that were dropped until then."""
    dropped = {node: norm for node, norm in norms.items() if node not in survivors.round_.nodes}
    stage_names = {node: survivors.causes[node].stage for node in dropped}
    return SkippedRound(why, norms=norms, trimmed=dropped, filtered=verdicts(stage_names, norms, {}, {}))
