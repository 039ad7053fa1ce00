"""`Arrivals`: deadlines, stragglers, late replies and the memory limit."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal, get_args

from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.errors import require

__all__ = ["GRACE", "Arrivals", "LateReplies"]

LateReplies = Literal["drop", "next"]
"""What becomes of a reply whose round has gone on without it."""

GRACE = 1.5
"""An asynchronous round takes at most this many times as long as half of its nodes do, if the others have a stand-in."""

_STALEST = 32
"""Rounds for which an update stands in. That is enough for a node 16 times as slow as the others."""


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
        "drop" a late reply, or let it stand in for its node in the "next" round.
    memory_limit : float or None
        Gigabytes of packed replies to keep in memory; the rest wait in temporary files.
    asynchronous : bool
        Whether rounds go at the pace of the faster half of the nodes. A slower node's latest update stands in for it, for at
        most 32 rounds.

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
    asynchronous: bool = False

    def __post_init__(self) -> None:
        factor, deadline, surplus, limit = self.straggler_factor, self.deadline, self.surplus, self.memory_limit
        slower = factor is None or (is_number(factor) and factor >= 1)
        require(slower, "arrivals.straggler_factor", factor, "a number from 1, or None")
        later = deadline is None or (is_number(deadline) and deadline > 0)
        require(later, "arrivals.deadline", deadline, "seconds above 0, or None")
        spare = is_number(surplus) and 0 <= surplus < (0.5 if isinstance(surplus, float) else math.inf)
        require(spare, "arrivals.surplus", surplus, "a count from 0, or a share in [0, 0.5)")
        require(self.late in get_args(LateReplies), "arrivals.late", self.late, f"one of {', '.join(get_args(LateReplies))}")
        require(limit is None or (is_number(limit) and limit >= 0), "arrivals.memory_limit", limit, "gigabytes from 0, or None")
        require(isinstance(self.asynchronous, bool), "arrivals.asynchronous", self.asynchronous, "true or false")

    @property
    def staleness_limit(self) -> int:
        """By how many rounds an update may be older than a round in which it counts."""
        return _STALEST if self.asynchronous else int(self.late == "next")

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
