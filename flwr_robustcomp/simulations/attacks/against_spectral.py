"""Adaptive attacks on the spectral filters."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Spectral
from flwr_robustcomp.simulations.attacks.base import Collusion, Seen
from flwr_robustcomp.simulations.attacks.search import (
    Unseen,
    against,
    believed_trim,
    gram_of,
    honest_length,
    largest_scale,
    largest_unseen,
    orthonormal,
)

__all__ = [
    "Cliques",
    "ClusterMimic",
    "Decoys",
    "Spread",
    "UnderEigenvalue",
    "check_filter",
    "largest_cluster",
    "largest_quiet",
    "shared_bias",
    "thin_coordinates",
]


@dataclass(frozen=True)
class UnderEigenvalue(Collusion):
    """Send x_j - c * mean with the largest c for which no direction of all m vectors stands out.

    Parameters
    ----------
    slack : float
        kappa of the server's `Spectral`, above 1.
    trim : int, optional
        Its budget t; by default what the strategy trims, or b where that is not known.

    Notes
    -----
    x_j is what the node's own honest training gave, which is the disguise: alike vectors have b times the scatter of one along
    their common direction, and honest noise adds to it nowhere else. Let p be the honest mean, of length one, and c the length
    of the bias. The m vectors then have about b (1 - b/m) c^2 more scatter along p than before. The filter lets
    lambda_1 = kappa lambda_{t+2} pass, so that c is about sqrt((kappa - 1) lambda_H / (b (1 - b/m))), and the mean moves by

        b c / m  =  sqrt((kappa - 1) b lambda_H / (m (m - b))),

    where `Spectral` guarantees sqrt(kappa b lambda_H / (m (m - b))): the guarantee is attained but for kappa - 1 in the place
    of kappa. The search looks at the eigenvalues of what the server will decode, compression included. The construction is this
    project's.
    """

    slack: float = 3.0
    trim: int | None = None

    name: ClassVar[str] = "under-eigenvalue"

    def __post_init__(self) -> None:
        check_filter(self.slack, self.trim)

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return a row for each node, and the scale of this round, from which the next search starts."""
        direction = -seen.mean
        spectral = Spectral(trim=believed_trim(seen, self.trim), slack=self.slack)
        return largest_quiet(seen, lambda c: seen.own + c * direction, spectral, state)


def check_filter(slack: float, trim: int | None) -> None:
    """Raise unless these can be a spectral filter's."""
    Spectral(slack=slack)
    require(trim is None or trim >= 0, "trim", trim, "at least 0")


def largest_quiet(
    seen: Seen, make: Callable[[float], Tensor], spectral: Spectral, start: float | None, *, looked_at: slice = slice(None)
) -> tuple[Tensor, float]:
    """Return the crafted rows of the largest scale at which a spectral filter drops nobody, honest or not, and that scale.

    Parameters
    ----------
    seen : Seen
        The round.
    make : callable
        (scale) -> rows before the compressor, shape (b, d); honest ones at scale 0.
    spectral : Spectral
        The server's.
    start : float, optional
        Where to begin; by default, and for 0, 1.
    looked_at : slice
        The crafted rows that must not stand out; by default all.

    Notes
    -----
    Stricter than `largest_unseen`, which counts the colluders' losses alone. The leading eigenvalue need not grow with the
    scale everywhere; what is returned passes, and twice it did not. At scale 0, which is returned if nothing passes, the rows
    are those of honest training.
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
    """Like `UnderEigenvalue`, with the colluders in groups, each of which works against its own part of the mean.

    Parameters
    ----------
    directions : int
        Groups g, at least 1; coordinate i and node j belong to groups i mod g and j mod g. No more than b count.
    slack, trim
        As for `UnderEigenvalue`.

    Notes
    -----
    The parts p_1, ..., p_g of the mean are orthogonal, and b/g colluders add a bias of length c along each. The scatter along
    one is about (b/g) c^2, so c may be sqrt(g) times as long as with one direction; the mean moves by (b/g) c / m along each,
    and sqrt(g) times as far in all. The two cancel: at equal eigenvalues the bias is the same for every g. What spreading can
    win is the filter's budget, which is spent on one direction at a time, and a better fit to the compressor. The construction
    is this project's.
    """

    directions: int = 5
    slack: float = 3.0
    trim: int | None = None

    name: ClassVar[str] = "spread"

    def __post_init__(self) -> None:
        require(self.directions >= 1, "directions", self.directions, "at least 1")
        check_filter(self.slack, self.trim)

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return a row for each node, and the scale of this round."""
        groups = min(self.directions, seen.byzantine)
        coordinates = torch.arange(seen.honest.shape[1]) % groups
        nodes = torch.arange(seen.byzantine) % groups
        parts = -seen.mean * (coordinates[None, :] == nodes[:, None])  # (b, d)
        spectral = Spectral(trim=believed_trim(seen, self.trim), slack=self.slack)
        return largest_quiet(seen, lambda c: seen.own + c * parts, spectral, state)


@dataclass(frozen=True)
class Decoys(Collusion):
    """Repeat honest nodes with floor(b/2) vectors, so that those nodes are dropped too; hide the rest under the eigenvalue.

    Parameters
    ----------
    groups : int
        How many honest nodes are repeated, at least 1, drawn anew each round; no more than there are decoys.
    slack, trim
        As for `UnderEigenvalue`.

    Notes
    -----
    A filter that drops what has the largest share of the leading eigenvector cannot tell n copies from their original: all have
    the share 1 / (n + 1), so that n decoys cost it n + 1 of its budget, one of them an honest node, for as long as (n + 1)
    squared lengths stand out. How many honest nodes decoys can take with them is limited: where lambda_1 > kappa lambda_H, the
    honest nodes together hold less than 1/kappa of the leading eigenvector but for the shift of the mean. The hidden half has
    the scale at which it would pass if there were no decoys; by the bound of `Spectral` half the colluders move the mean 1 /
    sqrt(2) as far. Decoys also raise the alarm. From there on the filter uses its lower threshold (``resume_slack``) and finds
    many of the hidden: the attack is at its best against a single threshold. The construction is this project's.
    """

    groups: int = 2
    slack: float = 3.0
    trim: int | None = None

    name: ClassVar[str] = "decoys"

    def __post_init__(self) -> None:
        require(self.groups >= 1, "groups", self.groups, "at least 1")
        check_filter(self.slack, self.trim)

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return a row for each node, the decoys first, and the scale of the hidden in this round."""
        decoys = seen.byzantine // 2
        groups = max(1, min(self.groups, decoys, len(seen.honest)))
        repeated = torch.from_numpy(seen.rng.permutation(len(seen.honest))[:groups])
        copies = seen.honest[repeated[torch.arange(decoys) % groups]]  # (b // 2, d)
        hidden, direction = seen.own[decoys:], -seen.mean

        def make(scale: float) -> Tensor:
            return torch.cat([copies, hidden + scale * direction])  # (b, d)

        spectral = Spectral(trim=believed_trim(seen, self.trim), slack=self.slack)
        return largest_quiet(seen, make, spectral, state, looked_at=slice(decoys, None))


@dataclass(frozen=True)
class Cliques(Unseen):
    """Add to each honest vector the direction of a small clique, and a bias against the mean that stands out no farther.

    Parameters
    ----------
    size : int
        Colluders in a clique, at least 1; the last clique may be smaller. No more than b count.
    filters : str
        What the server does before its rule, names joined by ``+``.
    trim : int, optional
        Its budget; by default what the strategy trims, or b where that is not known.

    Notes
    -----
    With N the median honest norm, u = -mu / ||mu|| and a_1, a_2, ... orthonormal, orthogonal to mu and drawn anew in each
    round, colluder j of clique k sends

        x_j + s N (a_k + beta u),    beta^2 = q (m - q) / (b (m - b)),    q = size.

    About the mean of all m vectors a clique has the scatter q (1 - q/m) (s N)^2 along a_k, and all b have as much along u: no
    direction of the attack stands out before the others, and a filter that finds one clique drops q vectors for it. The
    orthogonal part hides the shared one from filters on directions: beside it the cosine of two colluders of different cliques
    grows by about beta^2 / (1 + beta^2) at most. s is the largest for which no colluder is dropped. `Spread` divides the bias
    itself; here all of it stays common. The construction is this project's.
    """

    size: int = 2
    name: ClassVar[str] = "cliques"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self.size >= 1, "size", self.size, "at least 1")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return a row for each node, and the scale of this round, from which the next search starts."""
        b, size = seen.byzantine, min(self.size, seen.byzantine)
        axes = orthonormal(seen, math.ceil(b / size))
        pushes = honest_length(seen) * (axes[torch.arange(b) // size] + shared_bias(seen.m, b, size) * against(seen))  # (b, d)
        if not pushes.any():
            return seen.own, state
        chain = self.chain(seen)
        return largest_unseen(seen, lambda s: seen.own + s * pushes, chain, state)


def shared_bias(m: int, byzantine: int, size: int) -> float:
    """Return beta: a bias of b of m vectors has then the scatter of a direction that ``size`` of them share."""
    return math.sqrt(size * (m - size) / (byzantine * (m - byzantine)))


@dataclass(frozen=True)
class ClusterMimic(Unseen):
    """Send what members of the largest honest cluster sent, with a push against the mean where that cluster is thin.

    Parameters
    ----------
    share : float
        Of the coordinates that count as thin, in (0, 1].
    filters : str
        What the server does before its rule, names joined by ``+``.
    trim : int, optional
        Its budget; by default what the strategy trims, or b where that is not known.

    Notes
    -----
    The cluster is the honest node with the most others at or above the median cosine of all pairs, and those others. Colluder j
    sends z_j - c mu_thin: z_j is what the j-th member sent, mu_thin the honest mean at the thin coordinates, and zero
    elsewhere. Those are the coordinates where the members have the least of the honest energy, mean_C x_i^2 / mean_H x_i^2: for
    non-IID nodes, what only nodes outside the cluster learn, such as the output rows of labels that the cluster does not have.
    Inner products with the cluster change little there, so that c can be large before any filter drops a colluder; it is the
    largest for which none is. `Mimic` is the relative (Karimireddy, He and Jaggi 2022): without the push the cluster counts for
    more than it is. The construction is this project's.
    """

    share: float = 0.5
    name: ClassVar[str] = "cluster-mimic"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(0 < self.share <= 1, "share", self.share, "in (0, 1]")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return a row for each node, and the scale of this round, from which the next search starts."""
        members = largest_cluster(seen.honest)
        copies = seen.honest[members[torch.arange(seen.byzantine) % len(members)]]  # (b, d)
        direction = -seen.mean * thin_coordinates(seen.honest, members, self.share)
        if not direction.any():
            return copies, state
        chain = self.chain(seen)
        return largest_unseen(seen, lambda c: copies + c * direction, chain, state)


def largest_cluster(honest: Tensor) -> Tensor:
    """Return the positions of the largest cluster of vectors by cosine, in ascending order; honest has shape (h, d)."""
    lengths = torch.linalg.vector_norm(honest, dim=1, keepdim=True)
    units = honest / torch.where(lengths > 0, lengths, 1.0)  # (h, d)
    cosines = units @ units.T  # (h, h)
    pairs = cosines[~torch.eye(len(honest), dtype=torch.bool)]
    near = cosines >= (pairs.median() if len(pairs) else 0.0)
    near.fill_diagonal_(True)
    return near[near.sum(dim=1).argmax()].nonzero().flatten()


def thin_coordinates(honest: Tensor, members: Tensor, share: float) -> Tensor:
    """Return where a cluster has the smallest part of the honest energy, shape (d,), bool; never where nobody has any."""
    energy = honest.square()  # (h, d)
    whole = energy.mean(dim=0)
    part = torch.where(whole > 0, energy[members].mean(dim=0) / whole, math.inf)  # (d,)
    thin = torch.zeros(len(part), dtype=torch.bool)
    thin[part.argsort(stable=True)[: math.ceil(share * len(part))]] = True
    return thin & (whole > 0)
