"""When a round goes on without some replies: the user's `Arrivals`, and the `Pace` of an asynchronous round."""

from __future__ import annotations

import math
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Literal, get_args

from flwr.app import Message

from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.errors import require

LateReplies = Literal["drop", "next"]
"""The policy for a reply that arrives after its round: drop it, or use it in the next round."""

GRACE = 1.5
"""In asynchronous mode, a round waits this multiple of the median reply time before it reuses late nodes' earlier updates."""

_STALEST = 32
"""Maximum age in rounds of a cached update in an asynchronous run; enough for a node 16 times as slow as the others."""


@dataclass(frozen=True, kw_only=True)
class Arrivals:
    """Configures when a round proceeds despite missing replies. By default it waits for all nodes but stragglers.

    Parameters
    ----------
    straggler_factor : float or None
        Once most nodes have replied, a round may take this many times as long (1 or more), and at least a minute. Slower nodes
        are awaited in as many rounds as the unused time pays for. None waits until Flower's timeout.
    deadline : float or None
        Seconds after which a round proceeds with the replies so far. If round 1 has none by then, the timer restarts at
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
    require_download_limits : bool
        Whether to refuse a deployment on a Flower so new that replies would be downloaded without a size limit.

    Notes
    -----
    Without this, Flower waits an hour for a hung SuperNode in every round. This package's simulations have stragglers only if
    they simulate node times. A busy node gets no new message until it has answered, or its backlog would keep growing.

    Byzantine clients may answer first: if a round skips the slowest s of m nodes, the m - s replies can include every attacker.
    So a strategy's fractional ``trim`` counts the skipped nodes too. If the strategy needs n replies, a ``surplus`` above m - n
    is refused in the first round.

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
    require_download_limits: bool = True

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
        for name in ("asynchronous", "require_download_limits"):
            require(isinstance(getattr(self, name), bool), f"arrivals.{name}", getattr(self, name), "true or false")

    @property
    def staleness_limit(self) -> int:
        """The maximum age, in rounds, at which a late update is still used."""
        return _STALEST if self.asynchronous else int(self.late == "next")

    @property
    def cuts(self) -> bool:
        """Whether rounds may end early by design: a deadline is set, or a ``surplus`` of nodes need not reply."""
        return self.deadline is not None or self.surplus > 0

    @property
    def bytes_in_memory(self) -> float:
        """How many bytes of compressed replies a round keeps in memory."""
        return math.inf if self.memory_limit is None else self.memory_limit * 1e9

    def enough(self, asked: int) -> int:
        """Return the number of replies that a round of ``asked`` nodes waits for."""
        spare = math.floor(self.surplus * asked + 1e-9) if isinstance(self.surplus, float) else self.surplus
        return max(0, asked - spare)

    def fewer(self, asked: int) -> int | None:
        """Return the number of replies to wait for, or None if the round waits for all ``asked`` nodes."""
        return first if (first := self.enough(asked)) < asked else None

    def limit(self, timeout: float | None) -> float | None:
        """Return the smaller of ``timeout`` and the deadline, in seconds; None if neither is set."""
        return min((seconds for seconds in (timeout, self.deadline) if seconds is not None), default=None)


@dataclass(frozen=True)
class Pace:
    """Says how long training or evaluation waits for each node. The default waits for all.

    The pace is the time by which half of the nodes have answered, and at least ``fewest``. Nodes that failed are not counted.

    Attributes
    ----------
    patience : callable
        Returns a node's time limit as a multiple of the pace, or None if the round needs its reply.
    is_answer : callable
        Whether a reply counts as an answer.
    reserve : set of int
        The nodes that get their message only if the others are too few to set the pace, or if one of those has been silent for
        ``stalled_after`` seconds.
    """

    patience: Callable[[int], float | None] = lambda node: None
    is_answer: Callable[[Message], bool] = lambda reply: not reply.has_error()
    fewest: int = 0
    reserve: AbstractSet[int] = frozenset()
    stalled_after: float = math.inf

    def lacking(self, answered: int, pending: int, failed: int) -> int:
        """Return how many more answers it takes to set the pace, given the numbers of nodes in each state."""
        if self.reserve and not answered and failed > pending:  # the app fails, so the reserve would fail too
            return 0
        return max(0, self.fewest - answered, math.ceil((pending - answered) / 2))
