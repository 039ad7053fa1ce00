"""Arrays that only a few nodes train by design, such as experts or a head for each site, as opposed to frozen layers.

One node that moves an array by itself may be an attacker in a frozen layer. But any t + 1 nodes include an honest one. So if
that many have arrays of their own among a set of counterparts, that is how the app uses this set.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence

import numpy as np

from flwr_robustcomp.filters.vectors import Matrix

__all__ = ["vouched_own_norms"]

_DOMINANCE = 8.0
"""An array is a node's own if its share of that node's update is so many times the median. Weight decay moves it everywhere."""


def vouched_own_norms(norms: Matrix, names: Sequence[str], shapes: Sequence[tuple[int, ...]], trim: int) -> Matrix:
    """Return, for each array that is some node's own, the norm that over ``trim`` nodes have in own counterparts of it.

    Parameters
    ----------
    norms : numpy.ndarray, shape (m, arrays)
        The norm of each array of each update.
    names, shapes : sequence
        Those of the arrays. *Counterparts* have the same shape, and names that differ in one part, as ``experts.0.bias`` and
        ``experts.5.bias`` do. Within a container such as ``heads``, their first axes may differ, as the sites' classes do.
    trim : int
        Below m / 2.

    Returns
    -------
    numpy.ndarray, shape (arrays,)
        Zero for all other arrays. If most nodes leave an array exactly as it is, only such arrays can vouch for it.

    Examples
    --------
    >>> import numpy as np
    >>> norms = np.array([[0.0, 2, 0, 0], [0, 0, 3, 0], [9, 0, 0, 4]])
    >>> vouched_own_norms(norms, ["body", "heads.a", "heads.b", "heads.c"], [(5,)] * 4, trim=1)
    array([0., 3., 3., 3.])
    """
    totals = np.hypot.reduce(norms, axis=1, keepdims=True)
    shares = np.divide(norms, totals, out=np.ones_like(norms), where=totals > 0)  # an idle node leaves no array to others
    usual_shares = np.sort(shares, axis=0)[len(norms) // 2]
    own_norms = np.where(shares > _DOMINANCE * usual_shares, norms, 0.0)  # (m, arrays)
    owned = np.flatnonzero(own_norms.any(axis=0)).tolist()
    vouched = np.zeros(len(names))
    if not owned:
        return vouched

    paths = _paths(names)
    counterparts: dict[Hashable, list[int]] = defaultdict(list)
    for array in owned:
        for pattern in _patterns(paths[array], shapes[array]):
            counterparts[pattern, usual_shares[array] == 0].append(array)
    for arrays in counterparts.values():
        longest_by_node = own_norms[:, arrays].max(axis=1)
        vouched[arrays] = np.maximum(vouched[arrays], np.sort(longest_by_node)[-1 - trim])
    return vouched


def _paths(names: Sequence[str]) -> list[tuple[str, ...]]:
    """Split the names into their parts, without those that begin them all, such as ``model``."""
    paths = [tuple(re.split("[./]", name)) for name in names]
    while all(len(path) > 1 and path[0] == paths[0][0] for path in paths):
        paths = [path[1:] for path in paths]
    return paths


def _patterns(path: tuple[str, ...], shape: tuple[int, ...]) -> Iterator[Hashable]:
    """Yield what an array has in common with its counterparts, for each part of its name in which they may differ."""
    yield (), path[1:], shape
    for position in range(1, len(path)):
        yield path[:position], path[position + 1 :], len(shape), shape[1:]
