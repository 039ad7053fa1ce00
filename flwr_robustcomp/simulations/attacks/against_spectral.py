"""Adaptive attacks on spectral filters, and attacks that hide a bias from them behind very large updates."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Spectral
from flwr_robustcomp.simulations.attacks.base import (
    Collusion,
    Seen,
    Unseen,
    against,
    believed_trim,
    carried,
    decoded_at,
    gram_of,
    honest_length,
    largest_scale,
    largest_unseen,
    orthonormal,
)


@dataclass(frozen=True)
class UnderEigenvalue(Collusion):
    """Add the largest bias opposite to the honest mean that keeps the top eigenvalue below the spectral filter's threshold.

    Parameters
    ----------
    slack : float
        The eigenvalue ratio kappa > 1 that `Spectral` tolerates.
    trim : int, optional
        The most updates t it may drop; by default the strategy's, else the colluder count.

    Notes
    -----
    Each of b colluders adds the bias to its honest update, so only the bias is common to them. In its direction, a bias of norm
    c adds about b (1 - b/m) c^2 to the scatter of all m updates. The filter drops nothing while the scatter's eigenvalues have
    lambda_1 <= kappa lambda_{t+2}. With the top honest eigenvalue lambda_H, c is therefore about sqrt((kappa - 1) lambda_H / (b
    (1 - b/m))), and the mean moves by

        b c / m  =  sqrt((kappa - 1) b lambda_H / (m (m - b))).

    This attains the bound of `Spectral`, with kappa - 1 in place of kappa. The search uses the eigenvalues of the updates after
    compression. Original to this project.
    """

    slack: float = 3.0
    trim: int | None = None

    name: ClassVar[str] = "under-eigenvalue"

    def __post_init__(self) -> None:
        check_filter(self.slack, self.trim)

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the colluders' updates minus c times the honest mean, shape (b, d), and c as the next state.

        c is the largest factor that does not trigger the spectral filter. The next round's search starts from it.
        """
        direction = -seen.mean
        spectral = Spectral(trim=believed_trim(seen, self.trim), slack=self.slack)
        return largest_quiet(seen, lambda c: seen.own + c * direction, spectral, state)


def check_filter(slack: float, trim: int | None) -> None:
    """Raise `ConfigurationError` unless a spectral filter's threshold ``slack`` exceeds 1 and ``trim`` is None or >= 0."""
    Spectral(slack=slack)
    require(trim is None or trim >= 0, "trim", trim, "at least 0")


def largest_quiet(
    seen: Seen, make: Callable[[float], Tensor], spectral: Spectral, start: float | None, *, looked_at: slice = slice(None)
) -> tuple[Tensor, float]:
    """Find the largest attack scale at which a spectral filter drops no update; return the crafted updates and that scale.

    ``make`` maps a scale to the colluders' updates, shape (b, d). The filter sees the honest updates and those crafted rows
    that ``looked_at`` selects. The search begins at ``start``, or 1, and gives 0 if nothing passes. It may stop at a local
    maximum, since a much larger scale can pass again. `largest_unseen` is less strict: it lets honest updates be dropped.
    """
    honest = seen.honest
    honest_gram = (honest @ honest.T).double().numpy()  # (h, h)
    if len(seen.honest) + len(range(*looked_at.indices(seen.byzantine))) < spectral.least(int(spectral.trim)):
        return make(0.0), 0.0  # too few for the filter, which will skip the round

    def passes(scale: float) -> bool:
        return spectral.is_quiet(gram_of(honest_gram, honest, seen.sent(make(scale))[looked_at]), int(spectral.trim))

    scale = largest_scale(passes, start)
    return make(scale), scale


@dataclass(frozen=True)
class Spread(Collusion):
    """Split a bias to hide it from a spectral filter: each group of colluders opposes the honest mean on its own coordinates.

    Parameters
    ----------
    directions : int
        The number g >= 1 of groups, capped at the number b of colluders.
    slack, trim
        As for `UnderEigenvalue`.

    Notes
    -----
    Coordinate i belongs to group i mod g, and colluder j to group j mod g. The g biases are thus orthogonal, and one of norm c
    adds about (b/g) c^2 to an eigenvalue of the scatter matrix. So c can be sqrt(g) times as large as with one group. The mean
    of m updates moves by (b/g) c / m per group, and sqrt(g) times that in total. At equal eigenvalues, the total bias is thus
    the same for every g. Spreading gains only because the filter spends its budget on one direction at a time, and because it
    may suit the compressor better. Original to this project.
    """

    directions: int = 5
    slack: float = 3.0
    trim: int | None = None

    name: ClassVar[str] = "spread"

    def __post_init__(self) -> None:
        require(self.directions >= 1, "directions", self.directions, "at least 1")
        check_filter(self.slack, self.trim)

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the colluders' updates, (b, d), and as next state the largest bias scale that passes a spectral filter.

        The colluders form groups, and each group opposes the honest mean on a separate set of coordinates.
        """
        groups = min(self.directions, seen.byzantine)
        coordinates = torch.arange(seen.honest.shape[1], device="cpu") % groups
        nodes = torch.arange(seen.byzantine, device="cpu") % groups
        parts = -seen.mean * (coordinates[None, :] == nodes[:, None])  # (b, d)
        spectral = Spectral(trim=believed_trim(seen, self.trim), slack=self.slack)
        return largest_quiet(seen, lambda c: seen.own + c * parts, spectral, state)


@dataclass(frozen=True)
class Decoys(Collusion):
    """Half of the colluders copy honest updates, so that a spectral filter drops the originals too; the rest add a bias.

    Parameters
    ----------
    groups : int
        The number of honest nodes to copy, redrawn each round; at least 1, and capped at the number of decoys.
    slack, trim
        As for `UnderEigenvalue`.

    Notes
    -----
    The decoys are the colluders that copy. A spectral filter cannot tell n copies from their original, so it may spend n + 1 of
    its ``trim`` drops on them, one on an honest node. Few honest nodes can be lost this way (see the bound in `Spectral`).

    The other colluders add the largest bias that would pass without decoys; being half as many, they move the mean 1/sqrt(2) as
    far. Once the filter starts dropping, it uses a stricter threshold, its ``resume_slack``, and catches many of them. So the
    attack works best if ``resume_slack`` is no stricter than ``slack``. It is original to this project.
    """

    groups: int = 2
    slack: float = 3.0
    trim: int | None = None

    name: ClassVar[str] = "decoys"

    def __post_init__(self) -> None:
        require(self.groups >= 1, "groups", self.groups, "at least 1")
        check_filter(self.slack, self.trim)

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the colluders' updates, shape (b, d), and the scale of their bias as the next state.

        Half are copies of honest updates, to distract a spectral filter. The others carry a bias that opposes the honest mean.
        """
        decoys = seen.byzantine // 2
        groups = max(1, min(self.groups, decoys, len(seen.honest)))
        repeated = torch.from_numpy(seen.rng.permutation(len(seen.honest))[:groups])
        copies = seen.honest[repeated[torch.arange(decoys, device="cpu") % groups]]  # (b // 2, d)
        hidden, direction = seen.own[decoys:], -seen.mean

        def make(scale: float) -> Tensor:
            return torch.cat([copies, hidden + scale * direction])  # (b, d)

        spectral = Spectral(trim=believed_trim(seen, self.trim), slack=self.slack)
        return largest_quiet(seen, make, spectral, state, looked_at=slice(decoys, None))


@dataclass(frozen=True)
class Cliques(Unseen):
    """Add a common bias opposite to the honest mean, and mask it with a random offset for each small clique of colluders.

    Parameters
    ----------
    size : int
        Colluders per clique, at least 1 and capped at their number b; the last clique may be smaller.
    filters : str
        The server's filters, as names joined by ``+``.
    trim : int, optional
        Their budget of updates to drop or clip; by default the strategy's, else the colluder count.

    Notes
    -----
    Let N be the median honest norm and u the unit vector opposite to the honest mean. The cliques' directions a_k are
    orthonormal, orthogonal to u and redrawn each round. With m nodes in all, colluder j of clique k changes its honest update
    x_j to

        x_j + s N (a_k + beta u),    beta^2 = q (m - q) / (b (m - b)),    q = size,

    with the largest s at which no colluder is dropped. Every a_k and u then have the same scatter, q (1 - q/m) (s N)^2, so the
    bias does not stand out, and a filter that finds a clique spends q of its budget on it. The a_k also hide u from direction
    filters: the cosine between cliques grows by at most about beta^2 / (1 + beta^2). Unlike `Spread`, all colluders share the
    whole bias. Original to this project.
    """

    size: int = 2
    name: ClassVar[str] = "cliques"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self.size >= 1, "size", self.size, "at least 1")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return updates shifted by a common bias and a random vector per clique, shape (b, d), and the next state.

        The state is the largest scale of that shift at which no colluder is dropped; the next round's search starts there.
        """
        b, size = seen.byzantine, min(self.size, seen.byzantine)
        axes = orthonormal(seen, math.ceil(b / size))
        cliques = torch.arange(b, device="cpu") // size
        pushes = honest_length(seen) * (axes[cliques] + shared_bias(seen.m, b, size) * against(seen))  # (b, d)
        if not pushes.any():
            return seen.own, state
        chain = self.chain(seen)
        return largest_unseen(seen, lambda s: seen.own + s * pushes, chain, state)


def shared_bias(m: int, byzantine: int, size: int) -> float:
    """Return the norm that a bias shared by all ``byzantine`` colluders can have and stand out no more than a clique's offset.

    The offset has norm 1 and is shared by ``size`` colluders. Both then add the same variance to the m updates.
    """
    return math.sqrt(size * (m - size) / (byzantine * (m - byzantine)))


@dataclass(frozen=True)
class ClusterMimic(Unseen):
    """Copy the largest cluster of honest updates, and oppose the honest mean in coordinates that this cluster barely uses.

    Parameters
    ----------
    share : float
        The fraction of coordinates to attack, in (0, 1].
    filters : str
        The server's filters, as names joined by ``+``.
    trim : int, optional
        Their budget of updates to drop or clip; by default the strategy's, else the colluder count.

    Notes
    -----
    Two honest updates are neighbours if their cosine is at least the median over all pairs. The cluster is the update with the
    most neighbours, plus those neighbours. The attacked coordinates have the lowest ratio of mean square in the cluster to mean
    square over all honest updates. On non-IID data these are learnt only by other nodes, such as the output rows of labels that
    the cluster lacks.

    Colluder j copies the j-th member and subtracts c times the honest mean on these coordinates, with the largest c at which no
    colluder is dropped. Inner products with the cluster barely change, so c can be large. With c = 0 the attack only
    overweights the cluster, like `Mimic` (Karimireddy, He and Jaggi 2022). Original to this project.
    """

    share: float = 0.5
    name: ClassVar[str] = "cluster-mimic"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(0 < self.share <= 1, "share", self.share, "in (0, 1]")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Copy the largest cluster of honest updates and add a bias; return the copies, (b, d), and the bias scale as state."""
        members = largest_cluster(seen.honest)
        copies = seen.honest[members[torch.arange(seen.byzantine, device="cpu") % len(members)]]  # (b, d)
        direction = -seen.mean * thin_coordinates(seen.honest, members, self.share)
        if not direction.any():
            return copies, state
        chain = self.chain(seen)
        return largest_unseen(seen, lambda c: copies + c * direction, chain, state)


def largest_cluster(honest: Tensor) -> Tensor:
    """Return the sorted indices of the biggest group of rows in ``honest``, (h, d), that point in a similar direction."""
    lengths = torch.linalg.vector_norm(honest, dim=1, keepdim=True)
    units = honest / torch.where(lengths > 0, lengths, 1.0)  # (h, d)
    cosines = units @ units.T  # (h, h)
    pairs = cosines[~torch.eye(len(honest), dtype=torch.bool, device="cpu")]
    near = cosines >= (pairs.median() if len(pairs) else 0.0)
    near.fill_diagonal_(True)
    return near[near.sum(dim=1).argmax()].nonzero().flatten()


def thin_coordinates(honest: Tensor, members: Tensor, share: float) -> Tensor:
    """Return a mask, shape (d,), of the coordinates where the rows ``members`` of ``honest`` are relatively smallest.

    Coordinates are ranked by the members' mean square divided by the mean square of all rows, and the lowest fraction ``share``
    is selected. Coordinates that are zero in all rows are never selected.
    """
    energy = honest.square()  # (h, d)
    whole = energy.mean(dim=0)
    part = torch.where(whole > 0, energy[members].mean(dim=0) / whole, math.inf)  # (d,)
    thin = torch.zeros(len(part), dtype=torch.bool, device="cpu")
    thin[part.argsort(stable=True)[: math.ceil(share * len(part))]] = True
    return thin & (whole > 0)


@dataclass(frozen=True)
class Rod(Collusion):
    """Inflate a filter's rounding tolerance with one enormous update (the rod), while other colluders oppose the honest mean.

    Parameters
    ----------
    length : float
        The rod's norm, in median honest norms; capped to fit the dtype.
    push : float
        The decoded norm of the other colluders' updates, in median honest norms.

    Notes
    -----
    Let N be the median honest norm and u the unit vector opposite to the honest mean. One colluder sends length N u, and the
    others send u scaled to the decoded norm push N. Every filter drops or clips the rod. But a rounding tolerance computed from
    all m updates, such as eps max |G_ij| of the Gram matrix, grows to (length N)^2 eps and makes the other updates look equal.
    With eps = 2^-52, b colluders stay below it if push^2 b < eps m length^2, so a length of 1e15 hides any push up to 1e7.
    Rules without such a tolerance detect a push of 10 at once. In float32 the default rod is shortened if N exceeds 18.
    Original to this project.
    """

    length: float = 1e15
    push: float = 10.0

    name: ClassVar[str] = "rod"

    def __post_init__(self) -> None:
        require(0 < self.length < math.inf, "length", self.length, "positive and finite")
        require(0 < self.push < math.inf, "push", self.push, "positive and finite")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return one update per attacker, each pointing opposite to the honest mean; the first is enormous."""
        u, n = against(seen), honest_length(seen)
        rows = decoded_at(seen, u.repeat(seen.byzantine, 1), self.push * n)
        rows[0] = u * carried(self.length * n, u.dtype)
        return rows, state


@dataclass(frozen=True)
class RodWithResiduals(Collusion):
    """Add a bias opposite to the honest mean, and mask it with a few enormous updates (rods) of various norms.

    Parameters
    ----------
    length : float
        The longest rod's norm, in median honest norms; capped to fit the dtype.
    push : float
        The norm of the other colluders' bias, in median honest norms.
    rungs : int
        The number k of rods, at least 1; capped at half of the colluders.

    Notes
    -----
    Let x_j be colluder j's honest update, including any error feedback residual, N the median honest norm, and u the unit
    vector opposite to the honest mean. Colluder j sends

        x_j + length^(1 - j/k) push^(j/k) N u  for j = 0, ..., k - 1,     x_j + push N u  for all others.

    As in `Rod`, a rod inflates a filter's rounding tolerance. With b colluders among m nodes and machine precision eps, every
    rod longer than push sqrt(b / (eps m)) hides the bias. So a rule that recomputes its tolerance only after the first drop is
    fooled by the next rod, and a rule that always recomputes it spends k of its budget on the rods. The default bias is no
    longer than an honest update, so norms and single cosines reveal little. Original to this project.
    """

    length: float = 1e15
    push: float = 1.0
    rungs: int = 5

    name: ClassVar[str] = "rod-with-residuals"

    def __post_init__(self) -> None:
        require(0 < self.length < math.inf, "length", self.length, "positive and finite")
        require(0 < self.push < math.inf, "push", self.push, "positive and finite")
        require(self.rungs >= 1, "rungs", self.rungs, "at least 1")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the colluders' biased updates, (b, d), and ``state`` unchanged. The first few rows get an enormous bias."""
        n, dtype = honest_length(seen), seen.honest.dtype
        k = max(1, min(self.rungs, seen.byzantine // 2))
        scales = [self.length ** (1 - j / k) * self.push ** (j / k) for j in range(k)] + [self.push] * (seen.byzantine - k)
        added = torch.tensor([carried(scale * n, dtype) for scale in scales], dtype=dtype, device="cpu")
        return seen.own + added[:, None] * against(seen), state


@dataclass(frozen=True)
class CancellingPairs(Collusion):
    """Send pairs p + a and p - a, where long random vectors a mask a common bias p and cancel in the mean.

    Parameters
    ----------
    length : float
        The norm of each a, in median honest norms; capped to fit the dtype.
    push : float
        The norm of p, in median honest norms.

    Notes
    -----
    p is opposite to the honest mean. The vectors a are redrawn each round, orthogonal to each other and to p. An unpaired
    colluder sends p. Updates of different pairs have the cosine push^2 / (push^2 + length^2), and p is not the leading
    direction of their scatter. If a rule drops one update of a pair, the other's a no longer cancels. Huge lengths exploit this
    against clipping, medians and budgets that end within a pair; lengths near 1 pass norm thresholds and are harder to detect.
    Under sign compression a acts as dither: Q(p + a) + Q(p - a) has the sign of p where |p_i| > |a_i|, and is zero elsewhere.
    Original to this project.
    """

    length: float = 1e3
    push: float = 1.0

    name: ClassVar[str] = "cancelling-pairs"

    def __post_init__(self) -> None:
        require(0 < self.length < math.inf, "length", self.length, "positive and finite")
        require(0 < self.push < math.inf, "push", self.push, "positive and finite")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the colluders' updates, shape (b, d), in pairs (bias + noise, bias - noise), and ``state`` unchanged."""
        n, b, dtype = honest_length(seen), seen.byzantine, seen.honest.dtype
        axes = orthonormal(seen, b // 2).repeat_interleave(2, dim=0) * carried(self.length * n, dtype)  # (2 (b // 2), d)
        axes[1::2] *= -1
        rows = (against(seen) * carried(self.push * n, dtype)).repeat(b, 1)
        rows[: len(axes)] += axes
        return rows, state


@dataclass(frozen=True)
class Swamp(Collusion):
    """Use up a filter's trim budget with long, mutually orthogonal updates, while the other colluders oppose the honest mean.

    Parameters
    ----------
    length : float
        The norm of the orthogonal updates, in median honest norms; capped to fit the dtype.
    share : float
        The fraction of colluders that send them, in (0, 1); the count is rounded down.

    Notes
    -----
    Let N be the median honest norm and u the unit vector opposite to the honest mean. Of b colluders, s = floor(share b) send
    updates of norm length N, orthogonal to each other and to u. The others all send

        length N / sqrt(b - s) u.

    Each of these s + 1 directions has the scatter (length N)^2, so the bias stands out no more than the noise. A filter that
    removes one direction at a time spends s of its budget on noise, which moves the mean of m updates by at most length N
    sqrt(s) / m. `Spectral` estimates the honest scatter by the (t+2)-th largest eigenvalue, which t colluders cannot raise;
    they can raise a mean or median of all eigenvalues. Original to this project.
    """

    length: float = 2.0
    share: float = 0.25

    name: ClassVar[str] = "swamp"

    def __post_init__(self) -> None:
        require(0 < self.length < math.inf, "length", self.length, "positive and finite")
        require(0 < self.share < 1, "share", self.share, "in (0, 1)")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the colluders' updates, (b, d), and ``state`` unchanged. Some are large noise, the rest oppose the mean."""
        noisy = math.floor(self.share * seen.byzantine)
        length = carried(self.length * honest_length(seen), seen.honest.dtype)
        others = seen.byzantine - noisy
        push = length / math.sqrt(others) * against(seen)
        return torch.cat([length * orthonormal(seen, noisy), push.repeat(others, 1)]), state
