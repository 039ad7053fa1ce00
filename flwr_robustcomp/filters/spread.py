"""Statistics of how much a round's vectors differ: eigenvalue ratios and cosine quantiles."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from flwr_robustcomp.filters.base import Filter
from flwr_robustcomp.filters.vectors import Matrix, Vectors, centred, is_rounding

__all__ = ["VectorSpread", "eigenvalue_ratio", "spread_of", "spread_seen"]

_QUANTILES = (0.05, 0.5, 0.95)


@dataclass(frozen=True, slots=True)
class VectorSpread:
    """Heterogeneity statistics of a round's updates: eigenvalue ratios and pairwise cosines.

    Attributes
    ----------
    ratio : float or None
        The scatter matrix's top eigenvalue over its (t + 2)-th, lambda_1 / lambda_{t+2}, for t expected Byzantine vectors;
        `Spectral` compares it with its threshold. None with too few distinct vectors.
    direction_ratio : float or None
        The same ratio for the unit vectors, which `Directions` compares with its threshold.
    cosines : tuple of float, or None
        Quantiles of the cosines of all pairs, at 5, 50 and 95 %. None where there is no pair of vectors that are not zero.

    Notes
    -----
    With at most t Byzantine vectors lambda_{t+2} is at most the largest eigenvalue of the honest scatter (`Spectral`), while
    attackers can raise lambda_1. With honest IID nodes the ratio is below 3, as the Marchenko-Pastur law predicts. Non-IID data
    or colluders raise it. Cosines near zero say that the nodes of a round have little in common.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Vectors
    >>> from flwr_robustcomp.filters.spread import spread_of
    >>> x = np.array([[3.0, 0.0], [0.0, 1.0], [-1.0, 0.0], [0.0, -1.0]])
    >>> spread = spread_of(Vectors.of_gram(x @ x.T), trim=0)
    >>> round(spread.ratio, 2), round(spread.direction_ratio, 2), spread.cosines[1]
    (4.5, 1.0, 0.0)
    """

    ratio: float | None = None
    direction_ratio: float | None = None
    cosines: tuple[float, float, float] | None = None

    def __str__(self) -> str:
        """Format the statistics for a log line."""
        ratios = " and ".join("?" if value is None else f"{value:.3g}" for value in (self.ratio, self.direction_ratio))
        cosines = "?" if self.cosines is None else " / ".join(f"{cosine:.2f}" for cosine in self.cosines)
        if self.ratio is None and self.direction_ratio is None:  # as among three nodes
            return f"cosines {cosines}"
        return f"spread {ratios} (of directions), cosines {cosines}"


def spread_of(vectors: Vectors, trim: int) -> VectorSpread:
    """Return the vectors' eigenvalue ratios and cosine quantiles, expecting ``trim`` Byzantine; may compute the Gram matrix."""
    gram = vectors.gram
    lengths = np.sqrt(np.maximum(np.diag(gram), 0.0))  # not the exact norms: a sketched Gram matrix needs its diagonal
    scale = np.where(lengths > 0, lengths, 1.0)
    units = gram / scale[:, None] / scale
    non_zero = np.flatnonzero(lengths > 0)
    pairs = np.clip(units[np.ix_(non_zero, non_zero)][np.triu_indices(non_zero.size, 1)], -1.0, 1.0)
    low, middle, high = np.quantile(pairs, _QUANTILES).tolist() if pairs.size else (0.0, 0.0, 0.0)
    return VectorSpread(
        eigenvalue_ratio(gram, trim), eigenvalue_ratio(units, trim), (low, middle, high) if pairs.size else None
    )


def eigenvalue_ratio(gram: Matrix, trim: int) -> float | None:
    """Return the centred Gram matrix's largest eigenvalue over its (trim + 2)-th largest; None if that is zero or missing."""
    m = len(gram)
    if m < trim + 3:  # the scatter has m - 1 eigenvalues
        return None
    values = np.linalg.eigvalsh(centred(gram))
    honest = float(values[-trim - 2])
    return None if is_rounding(honest, gram) else float(values[-1]) / honest


def spread_seen(filters: Sequence[Filter], vectors: Vectors, trim: int) -> VectorSpread | None:
    """Return heterogeneity statistics (eigenvalue ratios, cosine quantiles) of the vectors partway through a filter chain.

    The chain's clipping and mixing filters are applied, up to the first filter that can drop or merge vectors. Returns None if
    nothing has used the inner products. A large round without a Gram matrix is judged by a sample (`Vectors.sample`).
    """
    if not vectors.has_products:
        return None
    sample = vectors.sample()
    vectors, trim = sample, trim * len(sample) // max(1, len(vectors))
    for stage in filters:
        m = len(vectors)
        if stage.left(m, trim) < m or m < stage.least(trim) or stage.looks_at:
            break
        vectors = vectors.combined(stage.combine(vectors, trim))
    return spread_of(vectors, trim)
