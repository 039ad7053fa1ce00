"""Base class and schedule of the Byzantine mods."""

from __future__ import annotations

import copy
from collections.abc import Collection
from dataclasses import dataclass
from typing import ClassVar, Literal

from flwr.app import Context, Message

from flwr_robustcomp.clients.node import is_training, partition_of, round_of, seed_of
from flwr_robustcomp.errors import require
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.wire.flower import private_copy


@dataclass(frozen=True)
class Schedule:
    """The rounds in which an attack is active; in all other rounds its nodes are honest.

    Parameters
    ----------
    start : int
        The first round, at least 1.
    stop : int, optional
        The last round, at least ``start``; by default the run's last.
    fraction : float
        The probability of attacking in each of these rounds, in (0, 1]. All Byzantine nodes share one draw per round.

    Examples
    --------
    >>> from flwr_robustcomp.clients import Schedule
    >>> [round_ for round_ in range(1, 10) if Schedule(start=3, stop=5).is_on(round_, seed=0)]
    [3, 4, 5]
    """

    start: int = 1
    stop: int | None = None
    fraction: float = 1.0

    def __post_init__(self) -> None:
        require(self.start >= 1, "start", self.start, "at least 1")
        require(self.stop is None or self.stop >= self.start, "stop", self.stop, f"at least start = {self.start}")
        require(0 < self.fraction <= 1, "fraction", self.fraction, "in (0, 1]")

    def is_on(self, round_: int, seed: int) -> bool:
        """Whether the attack is on in a round of the run with this seed.

        Round 0 means that the server sends no round number. Only the default schedule `ALWAYS` is on then.
        """
        if self == ALWAYS:
            return True
        if round_ < self.start or (self.stop is not None and round_ > self.stop):
            return False
        return self.fraction == 1 or float(generator(seed, "attack schedule", round_=round_).random()) < self.fraction


ALWAYS = Schedule()
"""The default schedule: attack in every round."""


Kind = Literal["label", "update", "colluding"]
"""The target of an attack: a node's training data, a single node's update, or all Byzantine updates jointly."""


class Attack:
    """Base class of the Byzantine client mods; it decides which nodes attack in which rounds.

    Parameters
    ----------
    partitions : collection of int, optional
        The partition ids of the Byzantine nodes; None makes every node that runs this app Byzantine.
    schedule : Schedule
        The rounds in which they attack; by default all.
    seed : int, optional
        The seed of the attack's randomness; by default the run config's ``seed``, else 0.

    Examples
    --------
    >>> from flwr_robustcomp.clients import Schedule, SignFlip
    >>> attack = SignFlip(partitions=[3], schedule=Schedule(start=5))
    >>> [attack.lies(partition, round_, seed=0) for partition, round_ in [(3, 5), (3, 4), (2, 5)]]
    [True, False, False]
    """

    name: ClassVar[str]
    kind: ClassVar[Kind]
    batches: ClassVar[bool] = True
    """Whether it only changes the data or the finished update, so that a simulation can run many nodes without messages."""

    def __init__(
        self, *, partitions: Collection[int] | None = None, schedule: Schedule = ALWAYS, seed: int | None = None
    ) -> None:
        self.partitions = partitions
        self.schedule = schedule
        self.seed = seed

    def lies(self, partition: int, round_: int, seed: int) -> bool:
        """Whether the node with this partition id attacks in this round."""
        return (self.partitions is None or partition in self.partitions) and self.schedule.is_on(round_, seed)

    def lies_to(self, message: Message, context: Context) -> bool:
        """Whether this node attacks in its reply to this message; only training requests are attacked."""
        return is_training(message) and self.lies(partition_of(context), round_of(message), seed_of(context, self.seed))


def with_copied_state(context: Context) -> Context:
    """Return a context for an extra call of the app, which leaves the node's state as it is."""
    other = copy.copy(context)
    vars(other)["state"] = private_copy(context.state)  # `copy.deepcopy` fails on arrays that are mapped from a file
    return other
