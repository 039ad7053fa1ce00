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
from flwr_robustcomp.simulations.attacks.base import Collusion, Seen, Unseen, against, decoded_at, largest_unseen

_DOUBLINGS = 40
_BISECTIONS = 12


@dataclass(frozen=True)
class Drift(Collusion):
    """Add a small bias in one fixed direction to honest updates, so that it accumulates over the rounds.

    Parameters
    ----------
    z : float
        The bias, in honest standard deviations along that direction; positive. At 1 it equals a typical honest deviation.

    Notes
    -----
    Colluder j sends x_j + c u. Here x_j is its honest update, after any momentum, and u is the unit vector opposite to the
    first round's honest mean. Let sigma_u be the honest standard deviation along u. c is the least value that puts the decoded
    updates z sigma_u from the honest mean on average, or the largest value tried if the compressor prevents that.

    A rule without memory cannot tell this bias from noise (Karimireddy et al. 2021, section 3). With b colluders among m nodes
    it adds b z sigma_u / m in each round, while honest noise cancels. Client momentum shrinks sigma_u, and so the bias that can
    be hidden, by sqrt((1 - beta) / (1 + beta)).
    """

    z: float = 1.0

    name: ClassVar[str] = "drift"

    def __post_init__(self) -> None:
        require(0 < self.z < math.inf, "z", self.z, "positive and finite")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the colluders' updates plus a bias, shape (b, d), and as state the bias direction, which stays fixed."""
        u = state
        if u is None or u.shape != seen.mean.shape:
            u = against(seen)
        if not u.any():
            return seen.own, None
        return biased(seen, u, self.z), u


def biased(seen: Seen, u: Tensor, z: float) -> Tensor:
    """Shift the colluders' honest updates along the unit vector u, shape (d,); return them with shape (b, d).

    The shift is just large enough that, after compression, their mean along u exceeds the honest mean by z >= 0 honest standard
    deviations.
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
    """Like `Drift`, add a bias in one fixed direction, but ramp it up linearly from zero.

    Parameters
    ----------
    z : float
        The final bias, in honest standard deviations along that direction; positive.
    rounds : int
        The length of the ramp, at least 1.

    Notes
    -----
    In attack round t = 1, 2, ... the bias is z min(1, t / rounds), opposite to the first round's honest mean. It changes by at
    most z / rounds per round. So rules that compare a node or the aggregate with its past see no jump, and a threshold learnt
    from past rounds adapts to the bias. The final bias exceeds the z = 1 that one round's noise can hide. Original to this
    project.
    """

    z: float = 3.0
    rounds: int = 50

    name: ClassVar[str] = "slow-drift"

    def __post_init__(self) -> None:
        require(0 < self.z < math.inf, "z", self.z, "positive and finite")
        require(self.rounds >= 1, "rounds", self.rounds, "at least 1")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the colluders' updates plus a growing bias, (b, d), and the state: (ramp-up rounds done, bias direction)."""
        past, u = (0, None) if state is None else state
        if u is None or u.shape != seen.mean.shape:
            u = against(seen)
        if not u.any():
            return seen.own, (past, None)
        past = min(past + 1, self.rounds)
        return biased(seen, u, self.z * past / self.rounds), (past, u)


@dataclass(frozen=True)
class Bounce(Collusion):
    """Make the model oscillate: send updates along a fixed axis, of the largest honest norm and with alternating sign.

    Parameters
    ----------
    period : int
        Rounds between reversals, at least 1.

    Notes
    -----
    Let u be the unit vector opposite to the first round's honest mean. In round t = 0, 1, ... every colluder's decoded update
    points along (-1)^floor(t / period) Q(u) and has the norm L = max_i ||Q(x_i)||. The pushes cancel over two periods, but the
    model oscillates. With b colluders among m nodes, honest gradients swing by b L / m times curvature and step size.

    The attack targets error feedback. Honest residuals then stem from gradients that have since reversed, and can grow with the
    gradients. Longer honest updates in turn allow a longer push. Original to this project.
    """

    period: int = 1

    name: ClassVar[str] = "bounce"

    def __post_init__(self) -> None:
        require(self.period >= 1, "period", self.period, "at least 1")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the colluders' updates, shape (b, d), along a fixed axis; their sign flips every ``period`` rounds.

        Also return the next state: (attack rounds so far, the axis as a unit vector).
        """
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
    """Attack weakly during a warm-up to build a good history, then switch to the largest bias that passes the filters.

    Parameters
    ----------
    rounds : int
        The length of the warm-up, at least 1.
    share : float
        The bias at the end of the warm-up, as a fraction of the largest that passes, in (0, 1].
    turn : float
        The later bias, in the same unit; positive. Above 1 it passes only a server that trusts nodes for their history.
    filters : str
        The server's filters, as names joined by ``+``.
    trim : int, optional
        Their budget of updates to drop or clip; by default the strategy's, else the colluder count.

    Notes
    -----
    Colluder j sends its honest update minus c_t times the honest mean. Let c* be the round's largest scale at which no colluder
    is dropped. In attack round t = 1, 2, ...

        c_t = share c* t / rounds    for t <= rounds,        c_t = turn c*    afterwards.

    The attack targets servers that track each node's history. Over W warm-up rounds, honest noise grows by sqrt(W) and the bias
    sums to share c* (W + 1) / 2. A filter on sums therefore sees share (W + 1) / (2 sqrt(W)) of its threshold, 0.87 for the
    defaults. So the colluders' history looks honest when they switch. `SlowDrift` also ramps up, but ignores the filters and
    never switches. Original to this project.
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
        """Return the colluders' updates, shape (b, d), with a bias that is weak during the warm-up and strong afterwards.

        Also return the next state: (attack rounds so far, largest bias scale that passed the server's filters).
        """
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
    """Send honest updates while saving up a bias; every ``wait`` rounds, send as much of that bias as passes the filters.

    Parameters
    ----------
    wait : int
        Rounds from one release to the next, at least 1.
    push : float
        The bias accumulated per round, as a multiple of the honest mean; positive.
    filters : str
        The server's filters, as names joined by ``+``.
    trim : int, optional
        Their budget of updates to drop or clip; by default the strategy's, else the colluder count.

    Notes
    -----
    The colluders keep the unsent bias in a residual, as in error feedback (Stich et al. 2018, Algorithm 1). With e_0 = 0,

        e_t = e_(t-1) - push mu_t - r_t,

    where mu_t is the honest mean and each colluder adds r_t to its honest update. r_t is zero except in every ``wait``-th
    round. Then two candidates are each shrunk until no colluder is dropped, and the longer is r_t. One is the residual e. The
    other is e without its component along the honest updates' first principal direction, which has the least room below a
    spectral threshold. No bias is lost, a release undoes the honest progress since the last one, and most of a node's history
    is honest. `RodWithResiduals` instead uses the residuals of honest training, and attacks in every round. Original to this
    project.
    """

    wait: int = 3
    push: float = 1.0
    name: ClassVar[str] = "residual-pumping"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self.wait >= 1, "wait", self.wait, "at least 1")
        require(0 < self.push < math.inf, "push", self.push, "positive and finite")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the colluders' updates, shape (b, d), and the next state: (attack rounds so far, bias not yet sent).

        The updates are honest while a bias accumulates. Every ``wait`` rounds they add as much of it as passes the filters.
        """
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
    """Return the bias vector ``part``, shrunk until colluders can add it to their updates and pass the filters in ``chain``."""
    _, scale = largest_unseen(seen, lambda s: seen.own + s * part, chain, 1.0, most=1.0)
    return scale * part


def leading_direction(seen: Seen) -> Tensor:
    """Return the first principal direction of the honest updates as a unit vector, shape (d,); zero if they are all equal."""
    centred = seen.honest - seen.mean  # (h, d)
    leading = np.linalg.eigh((centred @ centred.T).double().numpy())[1][:, -1]  # (h,)
    axis = torch.from_numpy(leading).to(centred.dtype) @ centred
    length = torch.linalg.vector_norm(axis)
    return axis / length if length > 0 else torch.zeros_like(axis)
