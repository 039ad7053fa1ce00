"""Attacks that build up over rounds."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Filter
from flwr_robustcomp.simulations.attacks.base import Collusion, Seen
from flwr_robustcomp.simulations.attacks.search import Unseen, against, decoded_at, largest_unseen

__all__ = ["Bounce", "Drift", "ResidualPumping", "SlowDrift", "WarmUp", "biased", "leading_direction"]

_DOUBLINGS = 40
_BISECTIONS = 12


@dataclass(frozen=True)
class Drift(Collusion):
    """Send x_j + c u with u fixed in the first round and a bias of z honest standard deviations along u.

    Parameters
    ----------
    z : float
        Positive. At 1 the colluders are no farther from the honest mean, along u, than the average honest node.

    Notes
    -----
    Karimireddy et al. 2021, section 3: a rule without memory cannot tell this from honest noise, whose standard deviation along
    u is sigma_u, and while honest noise cancels over the rounds the bias of b z sigma_u / m adds up. Momentum on the clients
    shrinks sigma_u by sqrt((1 - beta) / (1 + beta)), and with it what can be hidden, but not a mean. u is the first round's
    honest mean, reversed; x_j is what the node's own honest training gave, after momentum where there is one. c is the least
    for which the vectors that the server decodes are z sigma_u away from the honest mean on average; where a compressor lets no
    c do that, the largest that was tried.
    """

    z: float = 1.0

    name: ClassVar[str] = "drift"

    def __post_init__(self) -> None:
        require(0 < self.z < math.inf, "z", self.z, "positive and finite")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return a row for each node, and u."""
        u = state
        if u is None or u.shape != seen.mean.shape:
            u = against(seen)
        if not u.any():
            return seen.own, None
        return biased(seen, u, self.z), u


def biased(seen: Seen, u: Tensor, z: float) -> Tensor:
    """Return x_j + c u with the least c for which the decoded are z honest deviations along u from the mean, shape (b, d).

    Parameters
    ----------
    seen : Seen
        The round.
    u : Tensor, shape (d,)
        Where to; of length one.
    z : float
        Not negative.
    """
    projections = seen.honest @ u
    wanted = float(projections.mean() + z * projections.std(correction=0))

    def reached(c: float) -> bool:
        return float((seen.sent(seen.own + c * u) @ u).mean()) >= wanted

    high = float(torch.linalg.vector_norm(seen.mean)) or 1.0
    low = 0.0
    for _ in range(_DOUBLINGS):
        if reached(high):
            break
        low, high = high, 2 * high
    for _ in range(_BISECTIONS):
        middle = (low + high) / 2
        low, high = (low, middle) if reached(middle) else (middle, high)
    return seen.own + high * u


@dataclass(frozen=True)
class SlowDrift(Collusion):
    """Send x_j + c_t u like `Drift`, with a bias that grows in equal steps from zero.

    Parameters
    ----------
    z : float
        The bias along u at its end, in honest standard deviations; positive.
    rounds : int
        How many rounds it grows, at least 1.

    Notes
    -----
    In the t-th round of the attack, t = 1, 2, ..., the decoded vectors are z min(1, t / rounds) honest standard deviations from
    the honest mean along u, the first round's mean reversed. No round differs from the last by more than z / rounds deviations:
    rules that compare a node with its own past, or the aggregate with the last one, find no jump, and a threshold that is
    learnt from past rounds learns the bias. At its end the bias is larger than one that hides in the noise of a single round,
    the 1 of `Drift`. The construction is this project's.
    """

    z: float = 3.0
    rounds: int = 50

    name: ClassVar[str] = "slow-drift"

    def __post_init__(self) -> None:
        require(0 < self.z < math.inf, "z", self.z, "positive and finite")
        require(self.rounds >= 1, "rounds", self.rounds, "at least 1")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return a row for each node, and the rounds so far and u."""
        past, u = (0, None) if state is None else state
        if u is None or u.shape != seen.mean.shape:
            u = against(seen)
        if not u.any():
            return seen.own, (past, None)
        past = min(past + 1, self.rounds)
        return biased(seen, u, self.z * past / self.rounds), (past, u)


@dataclass(frozen=True)
class Bounce(Collusion):
    """Push along one axis, kept for the whole run, as far as the longest honest vector reaches, and turn around.

    Parameters
    ----------
    period : int
        Rounds between two turns, at least 1.

    Notes
    -----
    With u = -mu / ||mu|| of the first round, every colluder sends v_t with Q(v_t) along (-1)^floor(t / period) Q(u) and
    ||Q(v_t)|| = max_i ||Q(x_i)||, t = 0, 1, .... Over two periods the pushes cancel; the model moves to and fro, and honest
    gradients with it, by b max_i ||Q(x_i)|| / m times curvature and step. The attack aims at error feedback: the residual of
    one round is what compression left of a gradient that points the other way by now, its bound grows with the gradients, and
    longer honest vectors allow a longer push in turn. The construction is this project's.
    """

    period: int = 1

    name: ClassVar[str] = "bounce"

    def __post_init__(self) -> None:
        require(self.period >= 1, "period", self.period, "at least 1")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return a row for each node, and the rounds so far and u."""
        rounds, u = (0, None) if state is None else state
        if u is None or u.shape != seen.mean.shape:
            u = against(seen)
        if not u.any():
            return seen.own, (rounds, None)
        sign = -1.0 if (rounds // self.period) % 2 else 1.0
        longest = float(torch.linalg.vector_norm(seen.honest, dim=1).max())
        return decoded_at(seen, (sign * u).repeat(seen.byzantine, 1), longest), (rounds + 1, u)


@dataclass(frozen=True)
class WarmUp(Unseen):
    """Send x_j - c_t mu with a c_t that grows for some rounds under what the filters let pass, and then turns to all of it.

    Parameters
    ----------
    rounds : int
        Of the warm-up, at least 1.
    share : float
        Of what passes, reached at the end of the warm-up, in (0, 1].
    turn : float
        What follows, in units of what passes; positive. Above 1 a server is needed that trusts a node for its past.
    filters : str
        What the server does before its rule, names joined by ``+``.
    trim : int, optional
        Its budget; by default what the strategy trims, or b where that is not known.

    Notes
    -----
    Let c* be the largest scale of the round for which no colluder is dropped. In round t = 1, 2, ... of the attack

        c_t = share c* t / rounds    for t <= rounds,        c_t = turn c*    afterwards.

    It is made against servers that look at a node's past. Over W rounds honest noise adds up to sqrt(W) times that of one, and
    the bias of the warm-up to share c* (W + 1) / 2: a filter that looks at sums sees share (W + 1) / (2 sqrt(W)) of what it
    lets pass, 0.87 for the defaults. So neither the rounds nor their sum tell the colluders from others when they turn, and
    their records are as good as anybody's. `SlowDrift` grows too and never turns; its steps know no filter. The construction is
    this project's.
    """

    rounds: int = 10
    share: float = 0.5
    turn: float = 1.0
    name: ClassVar[str] = "warm-up"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self.rounds >= 1, "rounds", self.rounds, "at least 1")
        require(0 < self.share <= 1, "share", self.share, "in (0, 1]")
        require(0 < self.turn < math.inf, "turn", self.turn, "positive and finite")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return a row for each node, and the rounds so far and what passes in this one."""
        past, start = (0, None) if state is None else state
        if not seen.mean.any():
            return seen.own, (past, start)
        now = min(past + 1, self.rounds + 1)
        chain, direction = self.chain(seen), -seen.mean
        rows, most = largest_unseen(seen, lambda c: seen.own + c * direction, chain, start)
        scale = self.turn if now > self.rounds else self.share * now / self.rounds
        return rows if scale == 1 else seen.own + scale * most * direction, (now, most)


@dataclass(frozen=True)
class ResidualPumping(Unseen):
    """Send honest vectors for some rounds, keep the push that they lack in a residual, and release what passes of it at once.

    Parameters
    ----------
    wait : int
        Rounds from one release to the next, at least 1.
    push : float
        What each round adds to the residual, in honest means; positive.
    filters : str
        What the server does before its rule, names joined by ``+``.
    trim : int, optional
        Its budget; by default what the strategy trims, or b where that is not known.

    Notes
    -----
    The colluders keep the account of error feedback (Stich et al. 2018, Algorithm 1) over a push that nobody sees: with e_0 = 0

        e_t = e_(t-1) - push mu_t - r_t,

    where r_t is what all of them add to their honest x_j: nothing while they wait, and in every ``wait``-th round s e or s e',
    0 <= s <= 1, whichever is longer. So all that was ever released and what is left of the residual add up to all pushes, and a
    release undoes at once what the honest have gained since the last one. e' is e without its part along the leading direction
    of the honest scatter: there lambda_1 is at its highest, and every other direction has more room under the threshold. s is
    the largest for which no colluder is dropped. In between all rounds are honest, and a node's past is mostly made of them.
    `RodWithResiduals` uses the residuals that honest training left and adds a push in each round. The construction is this
    project's.
    """

    wait: int = 3
    push: float = 1.0
    name: ClassVar[str] = "residual-pumping"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self.wait >= 1, "wait", self.wait, "at least 1")
        require(0 < self.push < math.inf, "push", self.push, "positive and finite")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return a row for each node, and the rounds so far and the residual, shape (d,)."""
        past, residual = (0, None) if state is None else state
        if residual is None or residual.shape != seen.mean.shape:
            residual = torch.zeros_like(seen.mean)
        residual = residual - self.push * seen.mean
        if (past + 1) % self.wait or not residual.any():
            return seen.own, (past + 1, residual)
        axis = leading_direction(seen)
        chain = self.chain(seen)
        released = max(
            (_release(seen, part, chain) for part in (residual, residual - (residual @ axis) * axis)),
            key=lambda vector: float(torch.linalg.vector_norm(vector)),
        )
        return seen.own + released, (past + 1, residual - released)


def _release(seen: Seen, part: Tensor, chain: list[Filter]) -> Tensor:
    """Return the most of a vector that passes, shape (d,)."""
    _, scale = largest_unseen(seen, lambda s: seen.own + s * part, chain, 1.0, most=1.0)
    return scale * part


def leading_direction(seen: Seen) -> Tensor:
    """Return the unit vector along which the honest vectors scatter most, shape (d,); zero where they do not."""
    centred = seen.honest - seen.mean  # (h, d)
    leading = np.linalg.eigh((centred @ centred.T).double().numpy())[1][:, -1]  # (h,)
    axis = torch.from_numpy(leading).to(centred.dtype) @ centred
    length = torch.linalg.vector_norm(axis)
    return axis / length if length > 0 else torch.zeros_like(axis)
