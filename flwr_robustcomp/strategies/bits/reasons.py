"""The reasons for which a run below one bit goes back to two bits. docs/reference/codec.md has them as a table."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.strategies.round_plan import RoundPlan

__all__ = ["Rise", "Signals", "reasons_for_two_bits"]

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
