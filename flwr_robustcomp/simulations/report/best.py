"""The results that a table sets in bold."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from typing import TypeVar

from flwr_robustcomp.simulations.report.estimate import Estimate

__all__ = ["best_of"]

_Place = TypeVar("_Place")


def best_of(
    finals: Mapping[_Place, Estimate],
    texts: Mapping[_Place, str],
    *,
    contest: Callable[[_Place], Hashable],
    rank: Callable[[_Place], tuple[float, ...]],
) -> set[_Place]:
    """Return the best of the ``finals`` in each ``contest`` that has at least two, unless all of them diverged.

    ``rank`` is a sort key that ends with the cost of the mean. A result ties with the first if the rest of that key is the
    same, and if the table's ``texts`` show the same mean, since a reader could not tell why only one is bold.
    """
    rivals: dict[Hashable, list[_Place]] = {}
    for place in finals:
        rivals.setdefault(contest(place), []).append(place)

    def as_shown(place: _Place) -> tuple[object, ...]:
        return rank(place)[:-1], texts[place].removesuffix(finals[place].mark).partition(" ± ")[0]

    best = set()
    for places in rivals.values():
        finite = [place for place in places if not finals[place].diverged]
        if finite and len(places) > 1:
            top = as_shown(min(finite, key=rank))
            best |= {place for place in finite if as_shown(place) == top}
    return best
