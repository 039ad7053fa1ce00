"""The choice of the bits in each round of a run that is set below one bit.

`BitController` makes the choice, and `BitRate` is its state. `reasons_for_two_bits` lists every reason to go back to two bits;
docs/reference/codec.md has them as a table.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, NamedTuple, Self, cast

from flwr.app import ArrayRecord
from pydantic import ConfigDict, Field, FiniteFloat, with_config

from flwr_robustcomp import wire
from flwr_robustcomp.compressors import Arraywise, Payload
from flwr_robustcomp.compressors.arraywise.folding import (
    MOST_FOLDS,
    PACE,
    Folding,
    Subspace,
    affordable_folds,
    most_folds_of,
    next_folds,
    sampled_places,
    spread_of_weights,
)
from flwr_robustcomp.compressors.coding.values import as_tensor
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.compressors.packing.exact import can_fold_model
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.defence.measurements import listed
from flwr_robustcomp.defence.update import common_to_most
from flwr_robustcomp.errors import printable
from flwr_robustcomp.strategies.bits.statistics import ArrayStatistics, Trace, Uncompared, UpdateStatistics
from flwr_robustcomp.strategies.replies.validation import RoundRequest, ValidatedReplies
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.wire.flower import LOG

_RISE = "The bits rise to 2%s, because %s (docs/reference/codec.md#when-the-server-uses-more-bits)"

_MOST_UNDONE = 0.3
"""The largest share of an array's update that the next one may undo, on an average in which the latest counts half.

At a lasting share of about 1/2, each round adds as much noise as it corrects, and training stalls. Beyond that it diverges.
"""

_GROWTH = 2.0
"""An update has grown if it is so many times as long as its node's last."""

_WORST_REPETITION = 1.0
"""An array is taken to repeat its steps exactly until two rounds have been compared."""

_SLOW_PACE = 1
"""The phases of a round if momentum or late replies carry over. They lose the coordinates whose signs are renewed."""

_Folds = Annotated[int, Field(ge=1, le=MOST_FOLDS)]

_SHORTEST_PAUSE = 8
"""If several updates grow or fail, nothing folds for as many rounds as the run has had, and at least for so many."""


@dataclass(frozen=True)
class Signals:
    """The observations of a round that its `RoundPlan` lacks. The defaults say that nothing was seen."""

    adaptive_optimiser: bool = False  # whether the app's strategy, which gets the replies, is FedAdam or like it
    arrays_replaced: bool = False  # whether most nodes overwrite some arrays, as with SCAFFOLD's control variates
    small_arrays: bool = False  # whether no array can fold
    overshoots: Mapping[str, float] = field(default_factory=dict)  # by array, the share of its last step that is undone
    grown: int = 0  # how many nodes fail or send far longer updates after a folded step
    attackers: int = 0  # how many of the nodes may be Byzantine


class Rise(NamedTuple):
    """A reason for two bits. It holds for all arrays and for the rest of the run, unless one of these is limited."""

    why: str
    rounds: int = 0  # it holds for so many further rounds only
    arrays: tuple[str, ...] = ()  # it holds for these arrays only
    skips_round: bool = False  # whether the updates at hand would do harm too


def reasons_for_two_bits(packing: Packing, plan: RoundPlan, signals: Signals) -> Iterator[Rise]:
    """Yield every reason that holds, in the order in which they are applied and logged.

    `BitController` asks several times a round, each time with all that is known so far. A reason that holds already has no
    further effect.

    A node multiplies its folded update by k, which is harmless if training moves the model in few directions. The last two
    reasons guard against the other case.
    """
    if plan.strict:
        yield Rise("a strict run reads each layer's inputs, which fewer bits hide")
    if packing.adaptive and (plan.adaptive_step or signals.adaptive_optimiser):  # k folds would shorten its steps sqrt(k) times
        yield Rise("an adaptive server optimiser would divide its steps by the noise of fewer bits")
    if plan.private:
        yield Rise("differential privacy would clip the noise of fewer bits along with the update")
    if signals.arrays_replaced:
        yield Rise("the nodes replace some of the model's arrays")
    if signals.small_arrays:
        yield Rise("the model has no array that is large enough for fewer; small ones still travel exactly")

    if signals.overshoots:  # a local solver that converges in all directions overshoots k times, and further in each round
        worst = max(signals.overshoots.values())
        why = f"the nodes undo {worst:.0%} of the last step, as when local training converges within a round"
        yield Rise(why, arrays=tuple(signals.overshoots), skips_round=worst >= 1)
    elif signals.grown > max(signals.attackers, 1):
        why = f"{signals.grown} nodes fail or send far longer updates at once, which the noise of fewer bits may have caused"
        yield Rise(why, rounds=max(plan.number, _SHORTEST_PAUSE), skips_round=True)


class Step(NamedTuple):
    """The step that a round has taken."""

    model: ArrayRecord  # after it
    norm: float
    learning_rate: float
    carries_over: bool  # into later rounds


@with_config(ConfigDict(ser_json_inf_nan="constants"))
@dataclass(frozen=True)
class BitRate:
    """The state of the `BitController`. Its mappings are by array name, except ``norms``.

    An adaptive compressor begins unfolded, and then folds each array as far as its budget for noise allows.
    """

    most_folds: _Folds = MOST_FOLDS  # 1 if the run needs two bits
    folds: Mapping[str, _Folds] = field(default_factory=dict)  # that the budget allows in the next round
    phase: Annotated[int, Field(ge=0, lt=2**32)] = 0  # of the next round
    traces: Mapping[str, Trace] = field(default_factory=dict)  # of the last step
    repetitions: Mapping[str, FiniteFloat] = field(default_factory=dict)  # averages, in which the latest counts half
    undone_shares: Mapping[str, float] = field(default_factory=dict)  # the averages that `_MOST_UNDONE` limits
    overshot: tuple[str, ...] = ()
    norms: Mapping[int, float] = field(default_factory=dict)  # of the last `UpdateStatistics`
    paused_until: int = 0  # the last round in which nothing folds
    failed: tuple[int, ...] = ()  # as ``norms``

    def offer(self, packing: Packing, layout: Layout, round_: int) -> Subspace:
        """Return the subspace of a round. It is offered even if nothing folds, so that the replies show who could."""
        most = min(packing.folds, self.most_folds)
        if most == 1:
            return Subspace()
        by_array = []
        for slot in layout.compressed:
            folds = min(most, most_folds_of(slot.sides))
            if round_ <= self.paused_until or slot.name in self.overshot:
                folds = 1
            elif packing.adaptive:
                folds = min(folds, self.folds.get(slot.name, 1))
            by_array.append(folds)
        return Subspace(most, self.phase, by_array=tuple(by_array))

    def raised(self, packing: Packing, round_: int, rise: Rise) -> Self:
        """Return the state in which a reason for two bits holds from the next offer on. Log it, unless it held before."""
        if rise.arrays:
            arrays = [name for name in rise.arrays if name not in self.overshot]
            if arrays:
                LOG.warning(_RISE, f" in {listed([repr(printable(name, 80)) for name in arrays])}", rise.why)
            return replace(self, overshot=(*self.overshot, *arrays))
        if rise.rounds:
            last_round = round_ + rise.rounds
            if round_ > self.paused_until:
                LOG.warning(_RISE, f" at least until round {last_round}", rise.why)
            return replace(self, paused_until=max(self.paused_until, last_round))
        if min(packing.folds, self.most_folds) == 1:
            return self
        LOG.warning(_RISE, "", rise.why)
        return type(self)(most_folds=1)

    def after_replies(self, statistics: UpdateStatistics, signals: Signals) -> tuple[Self, Signals]:
        """Compare the replies with those before the last step, and add any signs of harm from folding it to the ``signals``."""
        rate = replace(self, norms=statistics.norms, failed=statistics.failed)
        uses_feedback = statistics.phase != self.phase  # such updates have no gain, and grow with their residuals
        folded = [name for name, trace in self.traces.items() if trace.folds > 1]
        if not folded or uses_feedback or statistics.round_ <= self.paused_until:
            return rate, signals

        shares = {name: _undone_share(statistics.arrays[name]) for name in folded if name in statistics.arrays}
        averages = {name: (self.undone_shares.get(name, 0.0) + share) / 2 for name, share in shares.items()}
        overshoots = {name: shares[name] for name in shares if averages[name] > _MOST_UNDONE and name not in self.overshot}
        signals = replace(signals, overshoots=overshoots, grown=self._count_grown(statistics))
        return replace(rate, undone_shares=averages), signals

    def _count_grown(self, statistics: UpdateStatistics) -> int:
        """Count the nodes that fail, and those whose updates have grown, unless an array that trains again explains that."""
        resting = [name for name, trace in self.traces.items() if trace.norm == 0]
        if any(statistics.arrays[name].trace.norm > 0 for name in resting if name in statistics.arrays):
            return len(statistics.failed)
        if not self.norms:
            return 0
        longest = max(self.norms.values())
        grown = {node for node, norm in statistics.norms.items() if norm > _GROWTH * (self.norms.get(node) or longest)}
        return len(grown.union(statistics.failed).difference(self.failed))

    def after_step(self, packing: Packing, statistics: UpdateStatistics, step: Step | None) -> Self:
        """Choose the signs and the folds of the next round. Without a ``step`` to measure, only the signs change."""
        if self.most_folds == 1:
            return self
        if step is None:
            return replace(self, phase=(self.phase + PACE) % 2**32, traces={})
        traces = {name: array.trace for name, array in statistics.arrays.items()}
        if statistics.round_ < self.paused_until:  # then the downlink does not fold this step either
            traces = {}
        pace = _SLOW_PACE if step.carries_over else PACE
        rate = replace(self, phase=(self.phase + pace) % 2**32, traces=traces)
        if not packing.adaptive or not statistics.mean_norm > 0:
            return rate
        return rate._within_budget(statistics, step, min(packing.folds, self.most_folds))

    def _within_budget(self, statistics: UpdateStatistics, step: Step, most: int) -> Self:
        """Choose each array's next folds. Whatever has lengthened the step, such as momentum, also adds to its noise."""
        amplification = max(step.learning_rate, step.norm / statistics.mean_norm)
        model = wire.shared_tensors(step.model)
        next_round = statistics.round_ + 1
        repetitions = dict(self.repetitions)
        folds = {}
        for name, array in statistics.arrays.items():
            is_tested = array.repetition is not Uncompared.OTHER_FOLDS
            if is_tested:
                latest = _repetition(array)
                repetitions[name] = (repetitions.get(name, latest) + latest) / 2
            repetition = repetitions.get(name, _WORST_REPETITION)
            repeated = repetition * step.learning_rate * array.step
            weights = model[name]
            sample = weights.take(as_tensor(sampled_places(weights.numel()))).double().numpy()
            affordable = affordable_folds(spread_of_weights(sample), amplification * array.step, repeated, next_round)
            most_here = min(most, most_folds_of(weights.shape))
            folds[name] = next_folds(array.trace.folds, affordable, most_here, tested=is_tested)
        return replace(self, folds=folds, repetitions=repetitions)

    def downlink(self, packing: Packing) -> dict[str, Arraywise]:
        """Return, by array name, the compressors that send a change of the model within the last step's subspace.

        They do not shorten a change, as error feedback would: once an array folds, the rest would take k rounds to follow.
        """
        if not isinstance(packing.compressor, Arraywise) or min(packing.folds, self.most_folds) == 1:
            return {}
        two_bits = Arraywise(seed=packing.compressor.seed)
        compressors = {name: two_bits for name, folds in self.folds.items() if folds > 1 and name not in self.overshot}
        for name, trace in self.traces.items():
            if trace.folds > 1:
                compressors[name] = two_bits.within(Subspace(trace.folds, trace.phase, by_array=(trace.folds,)))
        return compressors


def _undone_share(array: ArrayStatistics) -> float:
    """Return the share of an array's last step that the nodes undo. Those that replace a ruined array undo all of it."""
    return 1.0 if array.ruined else array.undone


def _repetition(array: ArrayStatistics) -> float:
    if isinstance(array.repetition, Uncompared):
        return _WORST_REPETITION
    return min(max(array.repetition, -1.0), 1.0)


class Observed(NamedTuple):
    """The result of `BitController.observe_replies`."""

    statistics: UpdateStatistics | None = None  # None in a round that was not offered to fold
    overshoots: bool = False  # whether the round must be skipped


class BitController:
    """Offers a rate when a round begins, and observes its replies and its step. At one bit or more it does nothing.

    Attributes
    ----------
    rate : BitRate
        All that a checkpoint keeps.
    downlink : mapping of str to Arraywise
        The compressors for the subspace of the model's last step, by array name.
    """

    def __init__(self, packing: Packing, rate: BitRate | None = None) -> None:
        self._packing = packing
        self.rate = BitRate() if rate is None else rate
        self.downlink: Mapping[str, Arraywise] = self.rate.downlink(packing)

    def begin_round(self, plan: RoundPlan, packing: Packing) -> None:
        """Heed the strategy's settings as they are now. Of an earlier training, only the need for two bits remains."""
        self._packing = packing
        if plan.number == 1:
            self.rate = BitRate(self.rate.most_folds)
            self.downlink = {}
        self._raise_bits(plan, Signals())

    def offer(self, plan: RoundPlan, layout: Layout) -> Subspace:
        """Return the subspace in which the nodes should send their updates of a model."""
        self._raise_bits(plan, Signals())
        return self.rate.offer(self._packing, layout, plan.number)

    def observe_replies(
        self, plan: RoundPlan, validated: ValidatedReplies, request: RoundRequest, signals: Signals
    ) -> Observed:
        """Bring the updates into one subspace, in place, and measure them. ``signals`` has what the server has seen."""
        if request.subspace.folds == 1:
            self.downlink = {}
            return Observed()
        small_arrays = not can_fold_model(request.layout.shapes)
        signals = replace(signals, small_arrays=small_arrays)
        self._raise_bits(plan, signals)  # first, because a run that stops folding is not searched for harm

        compressor = cast("Arraywise", request.spans[0].compressor)
        folding = Folding(request.layout.shapes, compressor.seed, _align(validated, request, compressor))
        statistics = UpdateStatistics.of(plan.number, validated, request, folding, signals.attackers, self.rate.traces)
        self.rate, signals = self.rate.after_replies(statistics, signals)
        return Observed(statistics, overshoots=self._raise_bits(plan, signals))

    def observe_step(self, statistics: UpdateStatistics, step: Step | None) -> None:
        """Choose the next round's bits, for both directions. ``step`` is None if there is no new model to measure."""
        self.rate = self.rate.after_step(self._packing, statistics, step)
        self.downlink = self.rate.downlink(self._packing)

    def _raise_bits(self, plan: RoundPlan, signals: Signals) -> bool:
        """Apply every reason for two bits; return whether one of them skips the round."""
        rises = list(reasons_for_two_bits(self._packing, plan, signals))
        for rise in rises:
            self.rate = self.rate.raised(self._packing, plan.number, rise)
        return any(rise.skips_round for rise in rises)


def _align(validated: ValidatedReplies, expected: RoundRequest, compressor: Arraywise) -> Subspace:
    """Repack the accepted updates that lie outside the majority's subspace, in place, and return that subspace.

    They come from a node that has missed the offer, or alone sends a large array exactly. So no attacker escapes the folding.
    """
    payloads = {
        index: update.payloads[0]
        for index, update in enumerate(validated.accepted)
        if expected.of(update.node_id).layout == expected.layout
    }
    subspace = _of_majority(compressor, expected.subspace, [*payloads.values()])
    for index, payload in payloads.items():
        if compressor.subspace_of(payload) != subspace:
            update = validated.accepted[index]
            validated.accepted[index] = replace(update, payloads=(compressor.moved(payload, subspace),))
            validated.norms.pop(update.node_id, None)
    return subspace


def _of_majority(compressor: Arraywise, offered: Subspace, payloads: Sequence[Payload]) -> Subspace:
    """Return the subspace that most payloads agree on, in each array and in the use of error feedback."""
    subspaces = [*map(compressor.subspace_of, payloads)]
    with_feedback = compressor.for_feedback().phase
    phase = offered.phase
    if 2 * sum(subspace.phase == with_feedback for subspace in subspaces) > len(subspaces):
        phase = with_feedback
    unfolded = common_to_most([set(subspace.unfolded) for subspace in subspaces])
    return offered._replace(phase=phase, unfolded=tuple(sorted(unfolded)))
