"""The profile filter, which drops updates whose norm is distributed unusually across the model's arrays."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter, all_but, shortening
from flwr_robustcomp.filters.vectors import Matrix, Vectors

__all__ = ["Profile", "excess"]

_MARGIN = 2.0
"""An update's norm in a layer is too large above this multiple of that layer's (trim + 1)-th largest norm over all updates."""


def excess(array_norms: Matrix, trim: int) -> Matrix:
    """Measure how unusually large each update is in each array (layer), given ``array_norms`` of shape (m, arrays).

    An array's limit is twice its (trim + 1)-th largest norm among the updates. Each result is max(0, norm^2 - limit^2), divided
    by the whole update's squared norm. Updates are first clipped to the median norm, so scale alone is not flagged.
    """
    lengths = np.hypot.reduce(array_norms, axis=1)
    factors = shortening(lengths, float(np.sort(lengths)[(len(lengths) - 1) // 2]))
    norms, units = array_norms * factors[:, None], np.where(lengths * factors > 0, lengths * factors, 1.0)[:, None]
    usual = np.minimum(norms, _MARGIN * np.sort(norms, axis=0)[len(norms) - 1 - trim])
    return np.asarray(np.square(norms / units) - np.square(usual / units))


@dataclass(frozen=True)
class Profile(Filter):
    """Drop the vectors whose squared norm is concentrated in arrays (layers) where the other vectors are small.

    Parameters
    ----------
    trim : int or float
        t, the number of Byzantine vectors to expect: the most that is dropped.
    share : float
        In (0, 1): a vector is dropped if more than this fraction of its squared norm is excess; see Notes.

    Notes
    -----
    Honest updates are nearly orthogonal, but they have similar per-array norms. An attacker gains by moving norm to the
    sensitive arrays. An array's limit is twice its (t + 1)-th largest norm among the vectors, and the *excess* is the squared
    norm above the squared limit. Small norms do not count, so a node may freeze layers that the others train. The filter does
    not bound norms.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Beside, Profile, Vectors, chain
    >>> array_norms = np.array([[4.0, 0.1], [4.0, 0.2], [0.1, 4.0]])
    >>> chain([Profile(trim=1)], Vectors.of_gram(16 * np.eye(3), Beside(array_norms=lambda: array_norms)))
    array([0.5, 0.5, 0. ])
    """

    share: float = 0.5

    name: ClassVar[str] = "profile"
    spends: ClassVar[bool] = True
    shares: ClassVar[bool] = True
    looks_at: ClassVar[tuple[str, ...]] = ("array_norms",)

    def __post_init__(self) -> None:
        super().__post_init__()
        require(0 < self.share < 1, "share", self.share, "in (0, 1)")

    def left(self, m: int, trim: int) -> int:
        """Return m - trim, because at most ``trim`` vectors are dropped."""
        return m - trim

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Drop up to ``trim`` vectors, worst first, that have over ``share`` of their squared norm above per-layer limits."""
        return all_but(vectors, excess(vectors.array_norms, trim).sum(axis=1) - self.share if trim else None, trim)
