"""`Rule`, the interface for aggregating filtered, compressed updates, and the default rule `Mean`."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from torch import Tensor

from flwr_robustcomp.compressors import Compressor, Payload
from flwr_robustcomp.filters import Bounds, Matrix
from flwr_robustcomp.filters.vectors import Selection


@dataclass(frozen=True)
class Mass:
    """The l1 norms of k vectors, before and after a rule such as the trimmed mean discards their extreme entries.

    Attributes
    ----------
    total, survived : numpy.ndarray, shape (k,), float64
        The l1 norm of each vector, and of its untrimmed entries. Masses of different parts of a model can be added.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters.rules import Mass
    >>> head, body = Mass(np.array([1.0]), np.array([1.0])), Mass(np.array([3.0]), np.array([2.0]))
    >>> (head + body).shares.tolist()
    [0.75]
    """

    total: Matrix
    survived: Matrix

    def __add__(self, other: Mass) -> Mass:
        return Mass(self.total + other.total, self.survived + other.survived)

    @property
    def shares(self) -> Matrix:
        """The fraction of each vector's l1 norm that survived trimming, shape (k,); 1 for a zero vector."""
        return np.divide(self.survived, self.total, out=np.ones_like(self.total), where=self.total > 0)


def surviving_shares(coefficients: Matrix, uncut: Matrix) -> Matrix:
    """Return the fraction of each of m updates that entered the aggregate, after the filters and the rule; shape (m,).

    Parameters
    ----------
    coefficients : numpy.ndarray, shape (k, m), float64
        The filters' output: k non-negative combinations of the updates.
    uncut : numpy.ndarray, shape (k,), float64
        The fraction of each combination that the rule kept (`Mass.shares`).

    Notes
    -----
    If each row selects one update, its share is the coefficient times ``uncut``. If rows mix updates, as in a mean or in
    bucketing, coefficients are small even though nothing is lost. Shares are then multiplied by n/k, where n is the number of
    updates used, so that equally weighted updates get 1 for any k.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters.rules.base import surviving_shares
    >>> surviving_shares(np.array([[1.0, 0.0, 0.0], [0.0, 0.5, 0.0]]), np.array([0.8, 1.0])).tolist()  # dropped, halved, cut
    [0.8, 0.5, 0.0]
    >>> surviving_shares(np.array([[0.5, 0.25, 0.25, 0.0]]), np.ones(1)).tolist()  # a single mean
    [1.5, 0.75, 0.75, 0.0]
    """
    if isinstance(coefficients, Selection):
        return np.bincount(coefficients.kept, uncut, coefficients.shape[1]).astype(float)
    sums = np.asarray((coefficients * uncut[:, None]).sum(axis=0))
    if (np.count_nonzero(coefficients, axis=1) <= 1).all():
        return sums
    return sums * (np.count_nonzero(coefficients.any(axis=0)) / len(coefficients))


@dataclass(frozen=True)
class Rule(ABC):
    """Base class of aggregation rules, which reduce the filtered updates to one vector. Rules are immutable and stateless.

    Attributes
    ----------
    name : str
        The name in the registry and in scenarios.
    by_coordinate : bool
        Whether the rule compares values coordinate by coordinate, as a median does.

    Examples
    --------
    >>> from flwr_robustcomp.filters.rules import RULES
    >>> {name: rule().cut(20, 5) for name, rule in RULES.items()}
    {'mean': 0, 'median': 9, 'trimmed-mean': 5}
    """

    name: ClassVar[str]
    by_coordinate: ClassVar[bool] = True

    @abstractmethod
    def cut(self, k: int, trim: int) -> int:
        """Return how many of a coordinate's k values the rule trims from each end, if ``trim`` of them may be Byzantine."""

    def norm_bound(self, bounds: Bounds, trim: int) -> float:
        """Return C such that the aggregate's norm is at most C times the largest honest norm.

        ``bounds`` are the filters' guarantees for their k output vectors, of which ``trim`` may be Byzantine.

        The default suits rules that trim b >= ``trim`` values from each end of every coordinate. It is the smaller of two
        bounds. First, the result's norm is at most k / (k - 2b) times the largest input norm. Second, every entry lies in the
        honest range, so the squared norm is at most the sum of the k - trim honest squared norms. As k depends on the data, the
        maximum over all possible k is returned.
        """
        return max(self._norm_bound(k, bounds, trim) for k in range(bounds.count, bounds.most + 1))

    def _norm_bound(self, k: int, bounds: Bounds, trim: int) -> float:
        by_length = k / (k - 2 * self.cut(k, trim)) * bounds.longest
        return min(by_length, math.sqrt(k - trim) * bounds.gain) if k > 2 * trim else by_length

    @abstractmethod
    def combine(
        self, out: Tensor, compressor: Compressor, payloads: Sequence[Payload], coefficients: Matrix, trim: int
    ) -> Mass:
        """Add the aggregate of the compressed updates to ``out``; return the l1 norms before and after trimming.

        Parameters
        ----------
        out : Tensor, shape (d,), float32 or float64, contiguous, on the CPU
            The accumulator.
        compressor : Compressor
            Reads the payloads.
        payloads : sequence of Payload, m of them
            The updates, each of d coordinates.
        coefficients : numpy.ndarray, shape (k, m), float64
            The filters' output: k non-negative combinations of the updates.
        trim : int
            How many of the k may be Byzantine.
        """


@dataclass(frozen=True)
class Mean(Rule):
    """The mean of the filtered updates, computed as one weighted sum in compressed form.

    It trims nothing, so it loses no signal on non-IID data, and all robustness comes from the filters.

    Examples
    --------
    >>> import numpy as np, torch
    >>> from flwr_robustcomp import L1Sign
    >>> from flwr_robustcomp.filters.rules import Mean
    >>> Q, out = L1Sign(), torch.zeros(2)
    >>> sent = [Q.compress(torch.tensor(x)) for x in ([1.0, -3.0], [2.0, 2.0])]
    >>> _ = Mean().combine(out, Q, sent, np.eye(2), trim=0)
    >>> out
    tensor([2., 0.])
    """

    name: ClassVar[str] = "mean"
    by_coordinate: ClassVar[bool] = False

    def cut(self, k: int, trim: int) -> int:
        """Return 0: the mean trims no values."""
        return 0

    def norm_bound(self, bounds: Bounds, trim: int) -> float:
        """Return C such that the mean's norm is at most C times the largest honest norm.

        C is the smaller of two guarantees in ``bounds``: for each filtered vector, and for the mean of those vectors.
        """
        return min(bounds.longest, bounds.mean)

    def combine(
        self, out: Tensor, compressor: Compressor, payloads: Sequence[Payload], coefficients: Matrix, trim: int
    ) -> Mass:
        """Add the mean of the filtered updates to ``out``. Payloads of weight zero are not decoded."""
        weights = coefficients.mean(axis=0)
        used = np.flatnonzero(weights).tolist()
        compressor.accumulate(out, [payloads[i] for i in used], weights[used].tolist())
        return Mass(np.ones(len(coefficients)), np.ones(len(coefficients)))
