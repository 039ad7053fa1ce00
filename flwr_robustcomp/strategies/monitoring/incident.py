"""`Incident`, a collapse of the model with its last good round and its suspects. All of its alarms repeat these."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple

from flwr_robustcomp.strategies.monitoring.changes import RECENT, ChangeWatch

__all__ = ["Incident"]


class Incident(NamedTuple):
    """A collapse. It has no ``suspects`` if the evidence is unclear, for example if it is ``widespread``."""

    good_round: int
    latest_round: int  # the last one with an alarm, or with a collapsed metric
    suspects: tuple[int, ...] = ()
    widespread: bool = False  # whether most nodes changed at once
    newcomers: tuple[int, ...] = ()  # the nodes that joined when it began

    @classmethod
    def traced(cls, round_: int, good_round: int, changes: ChangeWatch, far_out: Collection[int] = ()) -> Incident:
        """Return the incident of an alarm in a round. The replies of the nodes ``far_out`` have entered the model in it."""
        recent = changes.since(good_round)
        if far_out and all(change.round_ == round_ for change in recent):
            return cls(round_ - 1, round_, tuple(sorted(far_out)))
        if not recent:
            return cls(good_round, round_)
        first = recent[0]
        rivals = [later for later in recent if later.nodes and later.pull > first.pull and not later.is_within(first.nodes)]
        if rivals or not first.nodes:
            return cls(min(good_round, first.round_ - 1), round_, widespread=not first.nodes)
        if first.joined:
            return cls(first.round_ - 1, round_, newcomers=first.nodes)
        return cls(first.round_ - 1, round_, first.nodes)

    def lasts(self, round_: int) -> bool:
        """Whether a round is close enough to be a part of the incident."""
        return 0 <= round_ - self.latest_round <= RECENT

    def includes(self, later: Incident) -> bool:
        """Whether a ``later`` alarm is of this incident. Without suspects, a good round in between ends it."""
        return bool(self.suspects) or later.good_round <= self.latest_round

    def in_words(self, listed: Callable[[Collection[int]], str]) -> str:
        """Return the suspects and the last good round as sentences, without the last full stop."""
        if self.suspects:
            who = f"These nodes changed when the trouble began: {listed(self.suspects)}"
        elif self.newcomers:
            who = (
                f"These nodes joined when the trouble began, with a bug or just other data: {listed(self.newcomers)}. "
                "Check them, and add --without for those at fault when you go back"
            )
        elif self.widespread:
            who = "Most nodes changed at once, so first look for a common cause, such as a new release or setting"
        else:
            who = "It is unclear which node is the cause, so first check the heaviest ones and the learning rate"
        if self.good_round:
            return f"{who}. The last good round is {self.good_round}"
        return f"{who}. The last good model is the initial one"
