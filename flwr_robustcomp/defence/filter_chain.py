"""`Filters`, the optional stage that runs published filters, with the nodes' histories and the checks of a chain."""

from __future__ import annotations

import functools
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from typing import ClassVar, Self

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.compressors import Compressor, Payload
from flwr_robustcomp.compressors.columns import energies_of_runs, runs_of, scale_of
from flwr_robustcomp.compressors.packing.packing import decompress_spans
from flwr_robustcomp.construction import replaced
from flwr_robustcomp.defence.budget import FEWEST_DEFENDED, LONGEST, Budget, check_rule_fits_nodes
from flwr_robustcomp.defence.round import Round, Runs
from flwr_robustcomp.defence.stage import Arrays, Stage
from flwr_robustcomp.defence.survivors import Cause, Filtered, Survivors
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import FILTERS, Beside, Filter, Matrix, Vectors
from flwr_robustcomp.filters.base import Walk, fitted, own_budgets, trim_of, walk
from flwr_robustcomp.filters.rules import Rule
from flwr_robustcomp.filters.vectors import specimen
from flwr_robustcomp.randomness import generator, secret_seed

MOST_NODES = 1024
"""The server keeps a moving average of updates for at most this many nodes: 32 MB of memory and of checkpoint."""

_NEGLIGIBLE = 0.01
"""A node's moving average of updates is discarded when its total weight decays below this. A new update has weight 1."""


@dataclass(frozen=True)
class Memory:
    """The history of each node: an exponential moving average of count sketches of its updates, each of shape (k,).

    Each round multiplies every node's sum s_i and weight c_i by ``keep``. A participant then adds its sketch to s_i and 1 to
    c_i. The history is the mean s_i / c_i, so frequently sampled nodes do not have larger norms. For a node that always takes
    part, independent noise of variance sigma^2 falls to about sigma^2 (1 - keep) / (1 + keep).

    A node is forgotten when c_i < 0.01: with keep = 0.9, 44 rounds after a single update. Above 1,024 nodes the longest absent
    are evicted, but never a current participant. The history of a new or forgotten node is its current update.

    Histories are off by default. Honest non-IID nodes repeat themselves just as colluders do, colluders can change direction in
    each round, and every update must be decompressed for its sketch of 4,096 numbers.

    ``"over-time:directions"`` applies a filter to the histories, and can expose a slow drift. ``"fools-gold"`` downweights
    Sybils with similar histories, and therefore also honest IID nodes. Neither bounds the current update.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.defence.filter_chain import Memory
    >>> first = Memory(0.5).after({7: np.array([1.0, 0.0]), 8: np.array([0.0, 2.0])})
    >>> second = first.after({7: np.array([4.0, 0.0])})
    >>> second.gram([7, 8])
    array([[9., 0.],
           [0., 4.]])
    """

    keep: float  # the decay factor per round, in (0, 1)
    sums: Mapping[int, Matrix] = field(default_factory=dict)
    weights: Mapping[int, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        require(0 < self.keep < 1, "memory", self.keep, "in (0, 1)")

    def __len__(self) -> int:
        return len(self.sums)

    def after(self, sketches: Mapping[int, Matrix]) -> Self:
        """Return a copy with each node's new sketch added to its moving average. A new sketch length resets all averages."""
        size = next(iter(sketches.values())).size if sketches else None
        sums, weights = {}, {}
        for node, weight in self.weights.items():
            fits = size is None or self.sums[node].size == size
            if fits and (node in sketches or weight * self.keep >= _NEGLIGIBLE):
                sums[node], weights[node] = self.keep * self.sums[node], self.keep * weight
        for node, sketch in sketches.items():
            # Reinsert, so that the dicts stay ordered by last participation.
            sums[node], weights[node] = sums.pop(node, 0.0) + sketch, weights.pop(node, 0.0) + 1.0
        for node in [node for node in sums if node not in sketches][: max(0, len(sums) - MOST_NODES)]:
            del sums[node], weights[node]
        return replace(self, sums=sums, weights=weights)

    def after_round(self, round_: Round, seed: int) -> Self:
        """Return a copy in which the count sketch of each of the round's updates is added to its node's moving average.

        Updates are decoded one at a time, because the compressor's random rotation differs between rounds. A client that
        knows ``seed`` can hide from the sketch.
        """
        from flwr_robustcomp.ops.folding import CountSketch  # noqa: PLC0415 - the default keeps no memory

        sketch, dtype = CountSketch(round_.layout.dim, SKETCH_SIZE, seed), round_.layout.working_dtype
        decoded = (decompress_spans(update.payloads, round_.spans, dtype).numpy() for update in round_.updates)
        return self.after(dict(zip(round_.nodes, map(sketch, decoded), strict=True)))

    def gram(self, nodes: Sequence[int]) -> Matrix:
        """Return the Gram matrix, shape (m, m), of the nodes' moving averages of sketched updates; each must have one."""
        rows = np.stack([self.sums[node] / self.weights[node] for node in nodes])  # (m, k)
        gram = rows @ rows.T
        return np.asarray((gram + gram.T) / 2)

    def rows(self) -> dict[str, Matrix]:
        """Return one vector per node, shape (1 + k,): the total weight, then the decayed sum of its sketches."""
        return {str(node): np.append(weight, self.sums[node]) for node, weight in self.weights.items()}

    def with_rows(self, state: Mapping[str, Tensor], size: int | None = None) -> Self:
        """Return a memory with the vectors of `rows`, or raise `ConfigurationError`. ``size`` is the sketches' length."""
        nodes = [_node(name) for name in state]
        length = next((row.numel() for row in state.values()), 1) - 1 if size is None else size
        most = 1 / (1 - self.keep) * (1 + 1e-9)  # the sum of a geometric series, with room for its rounding
        for name, row in state.items():
            subject = f"what is remembered of node {name}"
            fits = row.dtype == torch.float64 and tuple(row.shape) == (length + 1,) and length > 0
            require(fits, subject, f"{row.dtype} {tuple(row.shape)}", f"torch.float64 {(length + 1,)}")
            require(bool(torch.isfinite(row).all()), subject, "NaN or inf", "finite")
            require(0 < float(row[0]) <= most, f"the weight of node {name}", float(row[0]), f"in (0, {most:.3g}]")
        rows = dict(zip(nodes, state.values(), strict=True))
        sums = {node: row[1:].numpy().copy() for node, row in rows.items()}
        return replace(self, sums=sums, weights={node: float(row[0]) for node, row in rows.items()})


def _node(name: str) -> int:
    digits = name.isascii() and name.isdecimal() and len(name) <= 20
    if not digits or str(int(name)) != name or int(name) >= 2**64:
        raise ConfigurationError(f"a node that is remembered must be an integer in [0, 2**64), got {name[:20]!r}")
    return int(name)


SKETCH_SIZE = 4096
"""The length of an update's count sketch. A cosine near zero then has a standard error of at most 1/64."""


def checked_memory(memory: float | None, filters: Sequence[Filter]) -> Memory | None:
    """Return an empty `Memory` (each node's moving average of updates) that decays by ``memory``; None for 0 or None.

    Raises `ConfigurationError` if the decay is invalid, or if no filter uses the averages.
    """
    require(memory is None or (is_number(memory) and 0 <= memory < 1), "memory", memory, "in (0, 1), or None or 0 for none")
    if not memory:
        return None
    looking = [name for name, stage in FILTERS.items() if "history" in stage.looks_at]
    looked = any("history" in stage.looks_at for stage in filters)
    require(looked, "memory", memory, f"left out where no filter looks at histories, as {' and '.join(looking)} do")
    return Memory(memory)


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


_MOST_NODES = 30_000
"""The maximum number of nodes in a round. Their Gram matrix, if a filter needs it, takes 7 GB."""

_MANY = 1000
"""A large dummy number of updates, used to test whether a filter drops updates or only clips them."""


def checked_seed(seed: int | None) -> int:
    """Return the setting ``seed``, or a secret one for None."""
    if seed is None:
        return secret_seed()
    require(isinstance(seed, int) and seed >= 0, "seed", seed, "an integer from 0, or None")
    return seed


def check_filters(filters: Sequence[Filter], inputs: Collection[str]) -> None:
    """Refuse filters that need more than the strategy's extra ``inputs``, or that drop half of the updates together."""
    available = {*inputs, "array_norms"}
    for filter_ in filters:
        missing = [name for name in filter_.looks_at if name not in available]
        require(not missing, "filters", filter_.name, f"one that works without {' and '.join(missing)}, which is not set up")

    dropping = [filter_ for filter_ in own_budgets(filters) if filter_.left(_MANY, trim_of(filter_.trim, _MANY)) < _MANY]
    dropped_share = sum(filter_.trim for filter_ in dropping if isinstance(filter_.trim, float))
    trims = [f"{filter_.name}: {filter_.trim}" for filter_ in filters]
    require(dropped_share < 0.5, "filters", trims, "trimming less than half together")


def check_round_size(filters: Sequence[Filter], rule: Rule, trim: int | float, nodes: int) -> None:
    """Run the filters on so many dummy updates, and refuse the number if they or the rule cannot work with it."""
    require(nodes <= _MOST_NODES, "nodes", nodes, f"at most {_MOST_NODES:,} in a round: sample fewer")
    checked = list(fitted(filters, nodes))
    if nodes >= FEWEST_DEFENDED:
        for i, configured in enumerate(filters):
            if not checked[i].trim:  # a fraction that was fitted down to zero defends nothing
                checked[i] = configured
    vectors_left = nodes
    if filters:
        vectors_left = len(walk(checked, specimen(nodes), [False] * len(checked)).rows)
    check_rule_fits_nodes(rule, trim_of(trim, nodes), nodes)
    rule_is_idle = rule.by_coordinate and vectors_left == 1 < nodes
    require(not rule_is_idle, "rule", rule.name, "mean behind filters that leave a single vector")
