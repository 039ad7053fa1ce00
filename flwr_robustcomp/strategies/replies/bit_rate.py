"""`BitRate`: how far a run below one bit folds each array, and when the server unfolds."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, NamedTuple, Self

from flwr.app import ArrayRecord, RecordDict
from pydantic import ConfigDict, Field, FiniteFloat, TypeAdapter, ValidationError, with_config

from flwr_robustcomp import wire
from flwr_robustcomp.component import one_line
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.arraywise import budget
from flwr_robustcomp.compressors.arraywise.folding import MOST_FOLDS, PACE, Subspace, most_folds_of
from flwr_robustcomp.compressors.coding.values import as_tensor
from flwr_robustcomp.downlink.typed_record import TypedRecord
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.packing import Packing
from flwr_robustcomp.packing.layout import Layout
from flwr_robustcomp.strategies.replies.reading import Reading, Trace
from flwr_robustcomp.strategies.report import listed

__all__ = ["BitRate", "Step"]

_RECORD = "robustcomp.bits"

_RISE = "The bits rise to 2%s, because %s (docs/reference/codec.md#when-the-server-uses-more-bits)"

_MOST_UNDONE = 0.3
"""The largest share of an array's update that the next one may undo, on an average in which the latest counts half.

At a lasting share of about 1/2, each round adds as much noise as it corrects, and training stalls. Beyond that it diverges.
"""

_GROWTH = 2.0
"""An update has grown if it is so many times as long as its node's last."""

_SHORTEST_PAUSE = 8
"""If several updates grow or fail, nothing folds for as many rounds as the run has had, and at least for so many."""

_SLOW_PACE = 1
"""The phases of a round if momentum or late replies carry over. They lose the coordinates whose signs are renewed."""

_Folds = Annotated[int, Field(ge=1, le=MOST_FOLDS)]


class Step(NamedTuple):
    """The step that a round has taken."""

    model: ArrayRecord  # after it
    norm: float
    learning_rate: float
    carries_over: bool  # into later rounds


class _Stored(TypedRecord):
    model_config = ConfigDict(extra="ignore")  # checkpoint format 9 describes its last step in a subspace of version 2

    most_folds: _Folds
    rate: str = "{}"  # a `BitRate` as JSON


@with_config(ConfigDict(ser_json_inf_nan="constants"))
@dataclass(frozen=True)
class BitRate:
    """The server's state below one bit. Its mappings are by array name, except ``norms``.

    An adaptive compressor begins unfolded, and then folds each array as far as the `budget` allows. Two guards also protect a
    fixed rate. A node multiplies its folded update by k, which is harmless if training moves the model in few directions.

    - A local solver that converges in all directions overshoots k times. The next round then undoes the step, and overshoots
      further. Such an array is unfolded for good.
    - If more nodes grow or fail at once than can be Byzantine, the noise may have done that. All arrays unfold for a while.
    """

    most_folds: _Folds = MOST_FOLDS  # 1 if the run needs two bits
    folds: Mapping[str, _Folds] = field(default_factory=dict)  # that the budget allows in the next round
    phase: Annotated[int, Field(ge=0, lt=2**32)] = 0  # of the next round
    traces: Mapping[str, Trace] = field(default_factory=dict)  # of the last step
    repetitions: Mapping[str, FiniteFloat] = field(default_factory=dict)  # averages, in which the latest counts half
    undone_shares: Mapping[str, float] = field(default_factory=dict)  # the averages that `_MOST_UNDONE` limits
    overshot: tuple[str, ...] = ()
    norms: Mapping[int, float] = field(default_factory=dict)  # of the last `Reading`
    paused_until: int = 0  # the last round in which nothing folds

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

    def at_two_bits(self, packing: Packing, why: str) -> Self:
        """Return the state in which nothing folds any more, and say why."""
        if min(packing.folds, self.most_folds) == 1:
            return self
        LOG.warning(_RISE, "", why)
        return type(self)(most_folds=1)

    def paused(self, round_: int, rounds: int, why: str) -> Self:
        """Return the state in which nothing folds for some rounds after this one. Say why, unless a pause only goes on."""
        if round_ > self.paused_until:
            LOG.warning(_RISE, f" at least until round {round_ + rounds}", why)
        return replace(self, paused_until=max(self.paused_until, round_ + rounds))

    def after_replies(self, reading: Reading) -> tuple[Self, bool]:
        """Apply the guards to the replies to a folded step. Also return whether the round may take its own step."""
        rate = replace(self, norms=reading.norms)
        uses_feedback = reading.phase != self.phase  # such updates have no gain, and grow with their residuals
        folded = [name for name, trace in self.traces.items() if trace.folds > 1]
        if not folded or uses_feedback or reading.round_ <= self.paused_until:
            return rate, True

        shares = {name: reading.arrays[name].undone for name in folded if name in reading.arrays}
        averages = {name: (self.undone_shares.get(name, 0.0) + share) / 2 for name, share in shares.items()}
        rate = replace(rate, undone_shares=averages)
        overshot = [name for name, average in averages.items() if average > _MOST_UNDONE and name not in self.overshot]
        if overshot:
            worst = max(shares[name] for name in overshot)
            names = listed([repr(printable(name, 80)) for name in overshot])
            why = f"the nodes undo {worst:.0%} of the last step, as when local training converges within a round"
            LOG.warning(_RISE, f" in {names}", why)
            return replace(rate, overshot=(*self.overshot, *overshot)), worst < 1

        grown = self._count_grown(reading)
        if grown > max(reading.attackers, 1):
            why = f"{grown} nodes fail or send far longer updates at once, which the noise of fewer bits may have caused"
            return rate.paused(reading.round_, max(reading.round_, _SHORTEST_PAUSE), why), False
        return rate, True

    def _count_grown(self, reading: Reading) -> int:
        """Count the nodes that fail, and those whose updates have grown, unless an array that trains again explains that."""
        resting = [name for name, trace in self.traces.items() if trace.norm == 0]
        if any(reading.arrays[name].trace.norm > 0 for name in resting if name in reading.arrays):
            return sum(map(math.isinf, reading.norms.values()))
        longest = max(filter(math.isfinite, self.norms.values()), default=math.inf)
        return sum(norm > _GROWTH * (self.norms.get(node) or longest) for node, norm in reading.norms.items())

    def after_step(self, packing: Packing, reading: Reading, step: Step | None) -> Self:
        """Choose the signs and the folds of the next round. Without a ``step`` to measure, only the signs change."""
        if self.most_folds == 1:
            return self
        if step is None:
            return replace(self, phase=(self.phase + PACE) % 2**32, traces={})
        traces = {name: array.trace for name, array in reading.arrays.items()}
        if reading.round_ < self.paused_until:  # then the downlink does not fold this step either
            traces = {}
        pace = _SLOW_PACE if step.carries_over else PACE
        rate = replace(self, phase=(self.phase + pace) % 2**32, traces=traces)
        if not packing.adaptive or not reading.mean_norm > 0:
            return rate
        return rate._within_budget(reading, step, min(packing.folds, self.most_folds))

    def _within_budget(self, reading: Reading, step: Step, most: int) -> Self:
        """Choose each array's next folds. Whatever has lengthened the step, such as momentum, also adds to its noise."""
        amplification = max(step.learning_rate, step.norm / reading.mean_norm)
        model = wire.shared_tensors(step.model)
        next_round = reading.round_ + 1
        repetitions = dict(self.repetitions)
        folds = {}
        for name, array in reading.arrays.items():
            if array.repetition is not None:
                latest = min(max(array.repetition, -1.0), 1.0)
                repetitions[name] = (repetitions.get(name, latest) + latest) / 2
            repetition = repetitions.get(name, 1.0)  # the worst, until two rounds have been compared
            repeated = repetition * step.learning_rate * array.step
            weights = model[name]
            sample = weights.take(as_tensor(budget.sampled_places(weights.numel()))).double().numpy()
            affordable = budget.affordable_folds(budget.spread(sample), amplification * array.step, repeated, next_round)
            most_here = min(most, most_folds_of(weights.shape))
            folds[name] = budget.next_folds(array.trace.folds, affordable, most_here, tested=array.repetition is not None)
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

    def state(self) -> RecordDict:
        """Return the records for a checkpoint; none unless the run is set below one bit."""
        if self == BitRate():
            return RecordDict()
        text = TypeAdapter(BitRate).dump_json(self, exclude={"most_folds"}).decode()
        return RecordDict({_RECORD: _Stored(most_folds=self.most_folds, rate=text).record()})

    @classmethod
    def restored(cls, state: RecordDict) -> Self:
        """Rebuild the result of `state`; `ConfigurationError` for a malformed record."""
        stored = _Stored.in_checkpoint(state, _RECORD)
        if stored is None:
            return cls()
        try:
            rate = TypeAdapter(cls).validate_json(stored.rate)
        except ValidationError as error:
            why = printable(one_line(error), 300)
            raise ConfigurationError(f"{_RECORD!r} must be what a checkpoint leaves: {why}") from error
        return replace(rate, most_folds=stored.most_folds)
