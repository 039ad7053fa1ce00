"""A chain of filters on the updates of a round, for as many liars as they can work against with what came."""

from __future__ import annotations

import contextlib
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from flwr_robustcomp.component import resolve
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import FILTERS, Filter, Matrix, OverTime, Vectors, chain_rows
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.filters.chains import Walk, walk
from flwr_robustcomp.filters.scatter import centred
from flwr_robustcomp.filters.specimen import specimen
from flwr_robustcomp.strategies.report import Verdict
from flwr_robustcomp.strategies.round import Round

__all__ = ["FEWEST_DEFENDED", "apply_filters", "distances", "filtered", "named_filters", "verdicts"]

FEWEST_DEFENDED = 3
"""The fewest nodes among which the honest ones outnumber a Byzantine one."""


def filtered(filters: Sequence[Filter], vectors: Vectors, round_: Round, stopped: int) -> tuple[Matrix, str | None]:
    """Return what `apply_filters` does, with the coefficients alone, shape (k, m)."""
    result, weakened = apply_filters(filters, vectors, round_, stopped, len(round_) + round_.missing + len(round_.rejected))
    return result.rows, weakened


def apply_filters(
    filters: Sequence[Filter], vectors: Vectors, round_: Round, stopped: int, asked: int
) -> tuple[Walk, str | None]:
    """Return what filters leave, and for whom of the expected liars they no longer work, in words.

    Where they have too few, faulty replies spend the trim. Where that is not enough, shares fit what is left, as long as one of
    the filters still works against somebody. A count is a number of nodes that somebody fears, and more replies are asked for
    it. But where enough came, and an earlier filter has left too few of them, it fits as well: otherwise whoever can make that
    filter drop many could hold up the run.

    Byzantine nodes are never late, so with nodes missing one filter must still work against all that were expected. Only a
    round of at most three nodes goes on with no filter at work: it has no reply to spare.

    Parameters
    ----------
    filters : sequence of Filter
        With the trims of the configuration.
    vectors : Vectors
        m of them.
    round_ : Round
        All that was accepted.
    stopped : int
        How many of it a screen has dropped already.
    asked : int
        How many nodes were asked and did not abstain.

    Raises
    ------
    ConfigurationError
        If the filters need more than came.
    """
    count, strict = len(round_), [False] * len(filters)

    def spent(*, short: bool) -> list[Filter]:
        trims = [trim_of(round_.left_to_trim(one.trim, short=short), count) for one in filters]
        return [replace(one, trim=max(0, trim - stopped)) for one, trim in zip(filters, trims, strict=True)]

    for short in (False, True):
        with contextlib.suppress(ConfigurationError):
            return walk(spent(short=short), vectors, strict), None
    wanted = spent(short=True)
    enough = _work_on(wanted, len(vectors))
    result = walk(wanted, vectors, [enough or isinstance(filter_.trim, float) for filter_ in filters])
    pairs = list(zip(result.filters, wanted, strict=True))
    defended = any(used.trim and (enough or not round_.missing or used == full) for used, full in pairs)
    if not defended and asked > FEWEST_DEFENDED:
        return walk(wanted, vectors, strict), None  # raises, with what the filters need
    return result, ", ".join(f"{used.name} for {used.trim} of {full.trim}" for used, full in pairs if used != full)


def distances(vectors: Vectors, survived: Matrix) -> Matrix | None:
    """Return each vector's distance from the mean of what survived, over the median distance; None without a Gram matrix."""
    if not vectors.has_gram or not survived.any():
        return None
    apart = np.sqrt(np.maximum(np.diag(centred(vectors.gram, survived / np.count_nonzero(survived))), 0.0))
    median = float(np.median(apart))
    return apart / median if median else None


def verdicts(
    causes: Mapping[int, str], lengths: Mapping[int, float], survived: Mapping[int, float], apart: Mapping[int, float]
) -> dict[int, Verdict]:
    """Return a verdict on each node that has a cause and did not survive whole; all arguments are by node id."""
    median = statistics.median_low(lengths.values())
    return {
        node: Verdict(cause, survived.get(node, 0.0), lengths[node] / median if median else None, apart.get(node))
        for node, cause in sorted(causes.items())
        if survived.get(node, 0.0) < 1 - 1e-9
    }


def _work_on(filters: Sequence[Filter], m: int) -> bool:
    """Whether filters can work on m updates of which none stands out."""
    with contextlib.suppress(ConfigurationError):
        chain_rows(filters, specimen(m))
        return True
    return False


def named_filters(filters: str | Filter | Sequence[Filter | str], trim: int | float) -> tuple[Filter, ...]:
    """Return the filters that a configuration names, joined by ``+`` or one by one; those without a trim get this one."""
    return tuple(_filter(one, trim) for one in _named(filters))


def _named(filters: str | Filter | Sequence[Filter | str]) -> Sequence[Filter | str]:
    if isinstance(filters, str):
        return [name.strip() for name in filters.split("+")] if filters else []
    if isinstance(filters, Filter):
        return [filters]
    require(isinstance(filters, Sequence), "filters", filters, "Filters, or names of them")
    return filters


def _filter(one: Filter | str, trim: int | float) -> Filter:
    if isinstance(one, Filter):
        return one if one.trim else replace(one, trim=trim)
    require(isinstance(one, str), "filters", one, "Filters, or names of them")
    over_time, colon, name = one.partition(":")
    if colon and over_time == OverTime.name:
        return OverTime(trim, _filter(name, 0))
    return resolve("filters", FILTERS, one, base=Filter)(trim)
