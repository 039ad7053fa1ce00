"""`Filters`, the optional stage that runs published filters on the updates' inner products."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import compress
from typing import ClassVar

import numpy as np
import numpy.typing as npt
import torch

from flwr_robustcomp.compressors import Compressor, Payload
from flwr_robustcomp.compressors.ops.columns import energies_of_runs, runs_of, scale_of
from flwr_robustcomp.construction import replaced
from flwr_robustcomp.defence.stage import Arrays, Stage
from flwr_robustcomp.defence.survivors import Cause, Filtered, Survivors
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import Beside, Filter, Matrix, Vectors
from flwr_robustcomp.filters.base import Walk, walk
from flwr_robustcomp.filters.vectors import specimen
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.strategies.core.filtering import FEWEST_DEFENDED, LONGEST, Budget
from flwr_robustcomp.strategies.core.memory import Memory
from flwr_robustcomp.strategies.core.round import Runs

__all__ = ["MEMORY_RECORD", "Filters", "NormEstimates", "choose_runs", "estimate_norms", "misleading", "root_filters"]

MEMORY_RECORD = "robustcomp.memory"
"""The checkpoint record of the nodes' histories."""

_DEVIATIONS = 5.0
"""The tolerance, in standard errors, of a squared norm estimated from sampled coordinates. False alarms: 1 in 1.5 million."""
_HIDDEN = 8.0
"""An update is dropped if sampled coordinates misestimate its squared norm by more than this factor, beyond sampling error."""
_TYPICAL = 2.0
"""If sampled coordinates misestimate the median update's squared norm by more than this factor, all coordinates are used."""


@dataclass(frozen=True)
class NormEstimates:
    """Unbiased estimates of m updates' squared norms from sampled coordinates, and their standard errors; each shape (m,)."""

    squares: Matrix
    errors: Matrix


def choose_runs(sizes: Sequence[int], size: int | None, seed: int, server_round: int) -> list[Runs] | None:
    """Sample blocks of consecutive coordinates, about ``size`` coordinates in all, from vectors of lengths ``sizes``.

    Returns the block indices for each vector, or None (use all coordinates) if ``size`` is None or covers them all.
    """
    share = 1.0 if size is None else size / sum(sizes)
    if share >= 1:
        return None
    rng = generator(seed, "sketch", round_=server_round)
    counts = [max(1, round(share * runs_of(d))) for d in sizes]
    return [np.sort(rng.permutation(runs_of(d))[:count]) for d, count in zip(sizes, counts, strict=True)]


def estimate_norms(
    compressors: Sequence[Compressor], vectors: Sequence[Sequence[Payload]], runs: Sequence[Runs]
) -> NormEstimates:
    """Estimate each update's squared norm from sampled coordinates. ``runs`` lists each payload's sampled blocks."""
    squares, variances = np.zeros(len(vectors)), np.zeros(len(vectors))
    for i, payloads in enumerate(vectors):
        for compressor, payload, chosen in zip(compressors, payloads, runs, strict=True):
            energies = energies_of_runs(compressor.decompress(payload).reshape(-1), chosen)
            squares[i] += energies.sum() * scale_of(payload.size, chosen)
            unseen = 1 - chosen.size / runs_of(payload.size)
            if chosen.size > 1:  # a sum of s out of N, drawn without replacement
                variances[i] += runs_of(payload.size) ** 2 / chosen.size * unseen * float(energies.var(ddof=1))
    return NormEstimates(squares, np.sqrt(variances))


def misleading(norms: Matrix, estimates: NormEstimates) -> npt.NDArray[np.bool_] | None:
    """Flag the updates whose exact l2 ``norms`` contradict the ``estimates``, made from sampled coordinates.

    Filters cannot see energy in unsampled coordinates. An update is flagged if its true and estimated squared norms differ by
    more than a factor of 8, after allowing 5 standard errors. The errors come from the sampled coordinates only, so hidden
    energy cannot widen them. The factor leaves room for honest updates with uneven arrays. Up to sampling error, an unflagged
    update is less than three times as long as it appears.

    Returns a mask of shape (m,), or None if the sample is unusable: the median of estimate over truth is outside [1/2, 2].
    """
    squares = np.square(norms)
    nonzero = squares > 0
    if not nonzero.any():
        return np.zeros(norms.size, np.bool_)
    typical = float(np.median(estimates.squares[nonzero] / squares[nonzero]))
    if not 1 / _TYPICAL <= typical <= _TYPICAL or not math.isfinite(typical):
        return None
    room = _DEVIATIONS * estimates.errors
    return np.asarray((squares > _HIDDEN * (estimates.squares + room)) | (estimates.squares - room > _HIDDEN * squares))


@dataclass(frozen=True)
class Filters(Stage):
    """Run the ``filters`` on the updates' norms and inner products. A defence has this stage only if one of its fields is set.

    With a ``sketch``, inner products are estimated from about so many coordinates, and an update whose norm that sample
    misrepresents is dropped. The round uses all coordinates instead if that is the median update, or one that may not be
    dropped. With a ``memory``, the state is the nodes' histories.
    """

    filters: Sequence[Filter] = ()
    sketch: int | None = None
    memory: Memory | None = None  # empty

    name: ClassVar[str] = "filters"

    def __call__(self, survivors: Survivors, state: Memory | None) -> tuple[Survivors, Memory | None]:
        """Run the filters, and record the resulting weights and which filter dropped or clipped each update."""
        survivors, runs = self._sketched(survivors)
        round_ = survivors.round_
        require(len(round_) > 0, "updates left by the sketch", 0, "at least 1")
        if state is not None:
            state = state.after_round(round_, survivors.context.seed)
        beside = Beside(
            signs=round_.signs,
            history=None if state is None else functools.partial(state.gram, round_.nodes),
            weights=survivors.updates.weights,
            dimension=round_.layout.dim,
            array_norms=round_.array_norms,
        )
        reference = None
        root = survivors.context.root
        if root is not None and root_filters(self.filters):
            reference = root.asked(round_, self.filters, LONGEST)
            beside = reference.beside(beside)
        norms = np.array(round_.norms())  # as sent, like the inner products
        vectors = survivors.updates.rescaled(Vectors(norms, functools.partial(round_.gram, runs), beside))
        if not self.filters:
            return replace(survivors, filtered=Filtered(vectors, is_sketched=runs is not None)), state

        result, weakened = _run_filters(self.filters, vectors, survivors.budget, survivors.asked)
        survivors = replace(survivors, filtered=Filtered(vectors, result.rows, weakened, reference, runs is not None))
        reduced = survivors.shares < 1 - 1e-9  # a filter may restore an update that it hid from later filters
        causes = {round_.nodes[row]: Cause(name) for row, name in result.reduced_by.items() if reduced[row]}
        return replace(survivors, causes={**survivors.causes, **causes}), state

    def _sketched(self, survivors: Survivors) -> tuple[Survivors, Sequence[Runs] | None]:
        """Draw the sample of coordinates, or None for all; drop the updates whose norm it badly misestimates."""
        round_ = survivors.round_
        compressors = [span.compressor for span in round_.spans]
        sizes = [span.stop - span.start for span in round_.spans]
        runs = choose_runs(sizes, self.sketch, survivors.context.seed, round_.number)
        if runs is None or all(compressor.flat for compressor in compressors):
            return survivors, runs
        payloads = [update.payloads for update in round_.updates]
        hidden = misleading(np.array(round_.norms()), estimate_norms(compressors, payloads, runs))
        if hidden is None:
            return survivors, None
        misled = [*compress(round_.nodes, hidden)]
        if (misled and not survivors.context.trim) or survivors.trusted_nodes.intersection(misled):
            return survivors, None
        return survivors.without(misled, "sketch"), runs

    @property
    def record(self) -> str:
        """The name of the checkpoint record."""
        return MEMORY_RECORD

    def save(self, state: Memory | None) -> Arrays:
        """Return the nodes' histories, if there are any."""
        return {} if state is None else state.rows()

    def load(self, records: Arrays) -> Memory | None:
        """Load and validate the nodes' histories."""
        if self.memory is None:
            return None
        return self.memory.with_rows({node: torch.from_numpy(row) for node, row in records.items()})


def root_filters(filters: Sequence[Filter]) -> list[str]:
    """Return the names of the filters that use the root's update or its loss."""
    return [filter_.name for filter_ in filters if {"root", "losses"} & set(filter_.looks_at)]


def _run_filters(filters: Sequence[Filter], vectors: Vectors, budget: Budget, asked: int) -> tuple[Walk, str | None]:
    """Apply the filters in order; return their result, and a description of any that ran with a reduced trim, or None.

    A filter's trim is the count or fraction of attackers that it expects. With too few updates, malformed replies are deducted
    from it first. If that is not enough:

    - A fraction is lowered, provided that some filter keeps a non-zero trim. If nodes are late, one must keep its full trim.
    - A count is lowered only if enough updates came but an earlier filter left too few, which an attacker could provoke.

    Otherwise `ConfigurationError` is raised. With fractions, a round may instead continue undefended if ``asked``, the number
    of sampled nodes that did not abstain, is at most three.
    """
    full, charged = ([replaced(stage, trim=budget.left(stage.trim, scarce=s)) for stage in filters] for s in (False, True))
    wanted = full if full == charged or _are_enough(len(vectors), full) else charged
    result = walk(wanted, vectors, [True] * len(filters))
    if not result.needs:
        return result, None
    enough, pairs = _are_enough(len(vectors), wanted), list(zip(result.filters, wanted, strict=True))
    if not enough and (counts := [need for i, need in result.needs.items() if isinstance(filters[i].trim, int)]):
        raise ConfigurationError(counts[0])
    defended = any(used.trim and (enough or not budget.missing or used == stage) for used, stage in pairs)
    if not defended and asked > FEWEST_DEFENDED:
        raise ConfigurationError(next(iter(result.needs.values())))
    return result, ", ".join(f"{used.name} for {used.trim} of {stage.trim}" for used, stage in pairs if used != stage)


def _are_enough(m: int, filters: Sequence[Filter]) -> bool:
    """Whether m well-behaved updates are enough for every filter to tolerate its configured number of attackers."""
    return not walk(filters, specimen(m), [True] * len(filters)).needs
