"""Arrays that only a few nodes train by design, such as experts or a head for each site, as opposed to frozen layers.

One node that moves an array by itself may be an attacker in a frozen layer. But any t + 1 nodes include an honest one. So if
that many have arrays of their own among a set of counterparts, that is how the app uses this set.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.filters.vectors import Matrix

_DOMINANCE = 8.0
"""An array is a node's own if its share of that node's update is so many times the median. Weight decay moves it everywhere."""

_Path = tuple[str, ...]


def vouched_own_norms(norms: Matrix, names: Sequence[str], shapes: Sequence[tuple[int, ...]], trim: int) -> Matrix:
    """Return, for each array that is some node's own, the norm that over ``trim`` nodes have in own counterparts of it.

    Until a router has settled, most nodes still use each expert a little. So if over ``trim`` nodes skip counterparts that over
    ``trim`` others train, all trained ones count as own arrays of their trainers.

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
    is_owned = own_norms.any(axis=0)
    is_trained = np.count_nonzero(norms, axis=0) > trim
    skips = (shares == 0) & is_trained  # (m, arrays)
    vouched = np.zeros(len(names))
    if not (is_owned.any() or skips.any()):
        return vouched

    def vouch(arrays: list[int], by: Matrix) -> None:
        longest_by_node = by[:, arrays].max(axis=1)
        vouched[arrays] = np.maximum(vouched[arrays], np.sort(longest_by_node)[-1 - trim])

    paths = _paths(names)
    for is_alike in (usual_shares == 0, usual_shares > 0):
        for arrays in _counterparts(is_owned & is_alike, paths, shapes):
            vouch(arrays, by=own_norms)
    if skips.any():
        for arrays in _counterparts(is_trained, paths, shapes):
            if np.count_nonzero(skips[:, arrays].any(axis=1)) > trim:
                vouch(arrays, by=norms)
    return vouched


def _counterparts(chosen: npt.NDArray[np.bool_], paths: Sequence[_Path], shapes: Sequence[tuple[int, ...]]) -> list[list[int]]:
    """Return the sets of counterparts among the ``chosen`` arrays, as indices. An array can be in several."""
    by_pattern: dict[Hashable, list[int]] = defaultdict(list)
    for array in np.flatnonzero(chosen).tolist():
        for pattern in _patterns(paths[array], shapes[array]):
            by_pattern[pattern].append(array)
    return list(by_pattern.values())


def _paths(names: Sequence[str]) -> list[_Path]:
    """Split the names into their parts, without those that begin them all, such as ``model``."""
    paths = [tuple(re.split("[./]", name)) for name in names]
    while all(len(path) > 1 and path[0] == paths[0][0] for path in paths):
        paths = [path[1:] for path in paths]
    return paths


def _patterns(path: _Path, shape: tuple[int, ...]) -> Iterator[Hashable]:
    """Yield what an array has in common with its counterparts, for each part of its name in which they may differ."""
    yield (), path[1:], shape
    for position in range(1, len(path)):
        yield path[:position], path[position + 1 :], len(shape), shape[1:]
