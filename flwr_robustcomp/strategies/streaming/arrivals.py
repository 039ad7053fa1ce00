"""`Arrivals`: deadlines, stragglers, late replies and the memory limit."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal, get_args

from flwr_robustcomp.errors import require

__all__ = ["Arrivals", "LateReplies", "Patience"]

_LEAST = 60.0
"""Seconds that a round waits in any case: within them the SuperLink notices that a SuperNode is gone."""


class Patience:
    """Ends the wait for stragglers at a multiple of the time that most nodes took.

    While fewer than half of the nodes lie, an honest node is among the first half. So Byzantine clients can neither hold up a
    round for longer, nor end it before a node that takes less than ``factor`` times as long as the fastest honest one.

    Parameters
    ----------
    factor : float or None
        As `Arrivals.straggler_factor`.
    begun : float
        When the first message was sent, by `time.monotonic`.

    Attributes
    ----------
    end : float
        When the wait ends, by the same clock; infinite until most nodes have replied.
    """

    def __init__(self, factor: float | None, begun: float) -> None:
        self._factor = factor
        self._begun = begun
        self._asked = self._replied = 0
        self.end = math.inf

    def ask(self, nodes: int) -> None:
        """Count messages that were sent."""
        self._asked += nodes

    def hear(self, now: float) -> None:
        """Count a reply that came now."""
        self._replied += 1
        if self._factor is not None and self.has_most and self.end == math.inf:
            self.end = self._begun + max(_LEAST, self._factor * (now - self._begun))

    @property
    def has_most(self) -> bool:
        """Whether more than half of the messages have a reply."""
        return 2 * self._replied > self._asked

    def __str__(self) -> str:
        return f"{self.end - self._begun:.0f} s, {self._factor:g} times what most nodes took and {_LEAST:g} s at least"


LateReplies = Literal["drop", "next"]
"""What becomes of a reply whose round has gone on without it."""


@dataclass(frozen=True, kw_only=True)
class Arrivals:
    """When a round goes on although replies are missing. By default it waits for all nodes but stragglers.

    Parameters
    ----------
    straggler_factor : float or None
        Once most nodes have replied, a round may take this many times as long, and at least a minute. A node that is late
        three times in a row is no longer waited for. None waits until Flower's timeout.
    deadline : float or None
        Seconds after which a round proceeds with the replies so far. If the first round has none by then, it restarts with
        the first reply.
    surplus : int or float
        How many sampled nodes need not reply: a count, or a fraction in [0, 0.5), rounded down.
    late : {"drop", "next"}
        "drop" a late reply, or let it stand in for its node in the "next" round. That needs a compressor that is the same in
        every round.
    memory_limit : float or None
        Gigabytes of packed replies to keep in memory; the rest wait in a temporary file.

    Notes
    -----
    *One silent node must not stop a run.* Flower waits an hour for it, in every round, for the SuperLink takes a SuperNode that
    hangs for a living one. In simulations of this package every node replies, so none is a straggler there.

    *A busy node gets no further message* until it has answered the last one. A SuperNode works off its messages in order, so a
    slow one would fall further behind in every round.

    *Byzantine clients answer first.* With m nodes asked and s of them not waited for, the first m - s replies hold every
    Byzantine client, and the honest nodes among the late ones are missing. So a ``trim`` that is a share counts the late nodes
    too: it stands for as many Byzantine clients as if all had replied. A strategy that needs n replies against t Byzantine
    clients can leave out m - n nodes, and the first round refuses a larger surplus.

    Examples
    --------
    >>> from flwr_robustcomp import Arrivals, L1Sign, NormThreshold
    >>> arrivals = Arrivals(deadline=60.0, surplus=2)
    >>> arrivals.enough(asked=12)
    10
    >>> strategy = NormThreshold(compressor=L1Sign(), trim=2, arrivals=arrivals)
    """

    straggler_factor: float | None = 10.0
    deadline: float | None = None
    surplus: int | float = 0
    late: LateReplies = "drop"
    memory_limit: float | None = None

    def __post_init__(self) -> None:
        factor = self.straggler_factor
        slower = _is_number(factor) and 1 <= float(factor or 0) < math.inf
        require(factor is None or slower, "arrivals.straggler_factor", factor, "a number from 1, or None")
        number = _is_number(self.deadline) and 0 < float(self.deadline or 0) < math.inf
        require(self.deadline is None or number, "arrivals.deadline", self.deadline, "seconds above 0, or None")
        share = isinstance(self.surplus, float)
        allowed = "a count from 0, or a share in [0, 0.5)"
        require(_is_number(self.surplus), "arrivals.surplus", self.surplus, allowed)
        require(0 <= self.surplus < (0.5 if share else math.inf), "arrivals.surplus", self.surplus, allowed)
        require(self.late in get_args(LateReplies), "arrivals.late", self.late, f"one of {', '.join(get_args(LateReplies))}")
        limit = self.memory_limit
        limited = _is_number(limit) and 0 <= float(limit or 0) < math.inf
        require(limit is None or limited, "arrivals.memory_limit", limit, "gigabytes from 0, or None")

    @property
    def cuts(self) -> bool:
        """Whether nodes that are neither lost nor stragglers may be late."""
        return self.deadline is not None or self.surplus > 0

    @property
    def bytes_in_memory(self) -> float:
        """How many bytes of packed replies a round keeps in memory."""
        return math.inf if self.memory_limit is None else self.memory_limit * 1e9

    def enough(self, asked: int) -> int:
        """Return how many of the replies of ``asked`` nodes a round waits for."""
        spare = math.floor(self.surplus * asked + 1e-9) if isinstance(self.surplus, float) else self.surplus
        return max(0, asked - spare)

    def fewer(self, asked: int) -> int | None:
        """Return `enough` where it is fewer than all; None where a round waits for every node."""
        return first if (first := self.enough(asked)) < asked else None

    def limit(self, timeout: float | None) -> float | None:
        """Return after how many seconds a round goes on in any case; None for never."""
        return min((seconds for seconds in (timeout, self.deadline) if seconds is not None), default=None)


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)
