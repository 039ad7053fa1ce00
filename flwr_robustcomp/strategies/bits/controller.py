"""`BitController`, which chooses the bits of every round of a run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple, cast

from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.arraywise.folding import Folding, Subspace
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.compressors.packing.exact import can_fold_model
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.strategies.bits.rate import BitRate, Step
from flwr_robustcomp.strategies.bits.reasons import Signals, reasons_for_two_bits
from flwr_robustcomp.strategies.bits.statistics import UpdateStatistics
from flwr_robustcomp.strategies.bits.subspaces import align
from flwr_robustcomp.strategies.replies.screening import RoundRequest, Screened
from flwr_robustcomp.strategies.round_plan import RoundPlan

__all__ = ["BitController", "Observed"]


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

    def observe_replies(self, plan: RoundPlan, screened: Screened, request: RoundRequest, signals: Signals) -> Observed:
        """Bring the updates into one subspace, in place, and measure them. ``signals`` has what the server has seen."""
        if request.subspace.folds == 1:
            self.downlink = {}
            return Observed()
        small_arrays = not can_fold_model(request.layout.shapes)
        signals = replace(signals, small_arrays=small_arrays)
        self._raise_bits(plan, signals)  # first, because a run that stops folding is not searched for harm

        compressor = cast("Arraywise", request.spans[0].compressor)
        folding = Folding(request.layout.shapes, compressor.seed, align(screened, request, compressor))
        statistics = UpdateStatistics.of(plan.number, screened, request, folding, signals.attackers, self.rate.traces)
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
