"""`Survivors`, which pass from one stage to the next, with their context, exclusions and notes."""

from __future__ import annotations

import functools
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from itertools import compress
from typing import Any, Literal, Protocol, Self, TypeVar

import numpy as np
import numpy.typing as npt
from torch import Tensor

from flwr_robustcomp.compressors.arraywise.folding import Shapes
from flwr_robustcomp.compressors.by_array import Clipping
from flwr_robustcomp.defence.budget import Budget, WeightedUpdates
from flwr_robustcomp.defence.round import Round, Terms
from flwr_robustcomp.defence.sums import SumByArray, as_dense
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Beside, Filter, Matrix, Vectors
from flwr_robustcomp.filters.rules.base import surviving_shares
from flwr_robustcomp.filters.similarity import Cosines
from flwr_robustcomp.filters.vectors import capped, selection

Excuse = Literal["direction", "new site"]
"""A reason for which `LengthScreen` lets an overlong update pass, to be clipped."""


class Reference(Protocol):
    """The server's own update in one round, which filters such as FLTrust's judge the nodes by."""

    @property
    def buffers(self) -> Mapping[str, Tensor] | None:
        """Its values of the uncompressed buffers, if a filter trusts it."""

    def beside(self, other: Beside) -> Beside:
        """Return the filters' extra inputs, with this update added."""

    def joined(self, aggregate: Tensor) -> Tensor:
        """Mix this update into the aggregate."""


RootUpdate = tuple[Tensor, Mapping[str, Tensor]]
"""The root's update, shape (d,), and the model that it has trained."""


class Root(Protocol):
    """The server's training on clean examples."""

    def asked(self, round_: Round, filters: Sequence[Filter], longest: float) -> Reference:
        """Train if the ``filters`` need it."""

    def update_from(self, round_: Round, model: Mapping[str, Tensor]) -> RootUpdate:
        """Train from a model; raise `ConfigurationError` if that fails."""

    def update_after(self, round_: Round, stepped: Iterable[tuple[str, Tensor]], trim: int) -> RootUpdate | None:
        """Do the same from the model that a server would make of the ``stepped`` arrays; None if that is not finite."""


@dataclass(frozen=True)
class RunContext:
    """The facts about a run that a stage may depend on."""

    trim: int = 0  # how many of the round's updates may be Byzantine
    seed: int = 0  # unknown to the nodes, outside simulations
    step_size: float = 1.0
    plain_steps: bool = False  # whether one model follows the mean of fresh updates, without a server optimiser
    sampled: bool = False  # whether the round asked only some of the nodes
    caps_sizes: bool = False  # whether the weighting is "vouched"
    root: Root | None = None
    corrected: bool = False  # whether the nodes may correct their training by arrays from the server, as in SCAFFOLD
    excuses: Collection[Excuse] = ()  # the stages' `Stage.length_excuses` in this round


@dataclass(frozen=True)
class Exclusions:
    """The ``nodes`` that are dropped for good: at ``most`` as many as may be Byzantine in the whole ``federation``.

    Each of them uses up one of a round's t drops, so that `Survivors.suspects` leaves the other stages only the rest.
    """

    nodes: frozenset[int] = frozenset()
    federation: frozenset[int] = frozenset()
    most: int = 0

    @classmethod
    def of(cls, round_: Round, budget: Budget, trims: Sequence[int | float], connected: Iterable[int]) -> Self:
        """Return the limit, without any nodes. A count in ``trims`` is one of the round's sample, and grows in proportion."""
        federation = frozenset({*connected, *round_.nodes})
        asked = max(1, budget.nodes, round_.asked)
        size = max(asked, len(federation))
        whole = replace(budget, accepted=size, missing=0, absent=0)
        counts = [trim * size // asked if isinstance(trim, int) else whole.wanted(trim) for trim in trims]
        return cls(federation=federation, most=max(counts, default=0))

    def allows(self, nodes: Collection[int]) -> bool:
        """Whether all these nodes could be Byzantine. Those that have left do not count."""
        return len(self.federation.intersection(nodes)) <= self.most

    def with_first(self, named: Iterable[int]) -> Self:
        """Exclude as many of the ``named`` nodes as is allowed, in their order."""
        present = [node for node in dict.fromkeys(named) if node in self.federation]
        return replace(self, nodes=frozenset(present[: self.most]))


@dataclass(frozen=True)
class Directions:
    """The cosines of a round's updates with each other, and with the last round's."""

    nodes: Sequence[int]  # the ids of the rows of ``cosines``: the nodes whose updates have a direction
    cosines: Cosines
    hindsight: Mapping[int, float]  # by node id, this round's support for its last update, in standard deviations
    dispersion: float = 1.0  # of the cosines over the run: 1 if all pairs of nodes are about equally alike, and else more
    agreement: float = 0.0  # the `Cosines.agreement` when the run began
    differing: Collection[int] = ()  # the nodes whose updates oppose this round mildly
    consistency: float = 0.0  # the `Cosines.consistency` over the run so far
    settled: bool = False  # whether the run, or a node that joined it later, began on a model that its updates only adjust


@dataclass(frozen=True)
class OutsideScores:
    """A judgement of the updates that does not come from the other nodes."""

    scores: Mapping[int, float] = field(default_factory=dict)  # by node id, in standard deviations; negative is harmful
    cleared: Collection[int] = ()  # the nodes that should keep their weight, whatever the others say


@dataclass(frozen=True)
class RelaxedLimits:
    """The permission for an update to have another shape than the majority's. Its presence is all that it says."""


@dataclass(frozen=True)
class LoneArrays:
    """The arrays that stay unchanged, because too few nodes have trained them."""

    trainers: Mapping[str, list[int]]  # by array name, the ids of these nodes


@dataclass(frozen=True)
class OwnArrays:
    """The arrays that a few nodes may train by themselves, so that the majority's values in them are no standard."""

    indices: frozenset[int] = frozenset()  # into `Survivors.array_names`


@dataclass(frozen=True)
class ExcusedDrops:
    """The nodes whose drop says nothing about their data, so that it should raise no finding."""

    nodes: frozenset[int] = frozenset()

    def including(self, nodes: Collection[int]) -> ExcusedDrops:
        """Return a copy with more nodes."""
        return ExcusedDrops(self.nodes.union(nodes))


Note = TypeVar("Note")

REPORTED = 0.5
"""A stage is reported only if it leaves less than this fraction, since most honest updates are clipped a little."""


@dataclass(frozen=True)
class Cause:
    """The stage that dropped or clipped an update and, for a per-array stage, the array that was affected most."""

    stage: str
    array: str | None = None


@dataclass(frozen=True)
class Clipped:
    """The weighted sum of m updates after array and coordinate clipping, with the amount that each update lost."""

    vector: Tensor | SumByArray  # (d,)
    shares: Matrix  # (m,): the fraction of each update's norm that remains
    errors: Matrix  # (m, arrays): the norm of what was cut off, over the array's
    causes: dict[int, Cause]  # by node id, for the updates that were clipped enough to report
    terms: Terms | None = None  # the summands, if they were asked for

    @functools.cached_property
    def total(self) -> Tensor:
        """The sum as a dense vector, which takes a model of memory."""
        return as_dense(self.vector)

    def by_array(self, shapes: Shapes) -> SumByArray:
        """Return the sum of arrays with these shapes. It shares no memory with the `total`."""
        step = self.step
        return step if isinstance(step, SumByArray) else SumByArray.of(step.numpy().copy(), shapes)

    @property
    def step(self) -> Tensor | SumByArray:
        """The sum in whichever form is at hand."""
        return self.total if "total" in vars(self) else self.vector


@dataclass(frozen=True)
class Filtered:
    """The result of the filters on m updates. It is empty in a defence without them."""

    vectors: Vectors | None = None  # the updates as the filters saw them
    rows: Matrix | None = None  # (k, m): the combinations of the updates that the filters left
    weakened: str | None = None  # the trims that had to be reduced, in words
    reference: Reference | None = None  # the server's own update, if a filter uses one
    is_sketched: bool = False  # whether the inner products are estimates from a sample of coordinates

    def subset(self, kept: npt.NDArray[np.intp]) -> Filtered:
        """Return the result for some of the updates, by index."""
        rows = None if self.rows is None else _columns(self.rows, kept)
        return replace(self, vectors=self.vectors and self.vectors.subset(kept), rows=rows)


@dataclass(frozen=True)
class Survivors:
    """The input and output of every `Stage`: a round's m remaining updates, with the weights and clipping chosen so far.

    A stage reads `array_names`, `array_norms`, `attackers` and ``round_``, and returns the result of `scaled`, `shortened`,
    `weighted` or `without`. Rows change their order in every round: `by_node` maps them to node ids. `suspects` limits a choice
    of nodes to as many as may be Byzantine. Anything else that a stage wants to pass on goes into a note (`with_note`).

    Attributes
    ----------
    round_ : Round
        The round with the m updates. Updates that a filter dropped are still included, with zero `weights`.

    Examples
    --------
    >>> from flwr_robustcomp.strategies import Survivors
    >>> def longest_in_last_array(survivors: Survivors) -> int:
    ...     return survivors.round_.nodes[survivors.array_norms[:, -1].argmax()]
    """

    round_: Round
    updates: WeightedUpdates  # their norms and weights
    budget: Budget  # the Byzantine budget, less the updates dropped so far
    asked: int  # nodes that were asked, and did not abstain
    _: KW_ONLY
    context: RunContext = field(default_factory=RunContext)
    exclusions: Exclusions = field(default_factory=Exclusions)  # from earlier rounds
    # What the stages have seen
    filtered: Filtered = Filtered()
    directions: Directions | None = None  # None until they are measured, and if too few nodes move to outvote one
    notes: Mapping[type, Any] = field(default_factory=dict)  # by class
    causes: Mapping[int, Cause] = field(default_factory=dict)  # by node id
    # How long may an update be?
    limit: float = np.inf  # the longest plausible norm
    norm_factors: Mapping[int, float] = field(default_factory=dict)  # by node id, the factors of `shortened`
    array_factors: Mapping[str, Matrix] = field(default_factory=dict)  # by stage, the factors of `scaled`, (m, arrays)
    # How much does each node count?
    credits: Mapping[int, float] = field(default_factory=dict)  # by node id, the factors of `weighted`
    # What is their sum, and how far does the model move?
    coordinate_clipping: Clipping | None = None  # how the sum clips each coordinate
    momentum_by_array: SumByArray | None = None  # it is added to the clipped sum

    def with_note(self, note: object) -> Survivors:
        """Leave a value for later stages, or for the stage's own report. It replaces any other note of its class."""
        return replace(self, notes={**self.notes, type(note): note})

    def note(self, kind: type[Note]) -> Note | None:
        """Return the note of a class, if a stage has left one in this round."""
        return self.notes.get(kind)

    @functools.cached_property
    def summed(self) -> list[Clipped]:
        """A cache for the clipped sum, which is empty until that is made. A changed copy starts without it."""
        return []

    @property
    def array_names(self) -> list[str]:
        """The names of the compressed arrays, in the order of the columns of `array_norms`."""
        return [slot.name for slot in self.round_.layout.compressed]

    @property
    def array_norms(self) -> Matrix:
        """The l2 norm of each array of each update, shape (m, arrays), as clipped so far and normalised for data size."""
        return self.round_.array_norms() * self.length_factors[:, None] * self.factors

    @property
    def norms(self) -> Matrix:
        """The l2 norm of each update, shape (m,), as shortened so far and normalised for data size. `scaled` does not count."""
        return self.updates.norms * self.length_factors

    @property
    def full_norms(self) -> Matrix:
        """The `norms` before the server shortened the stand-ins of slow nodes. Only these say how long an honest update is."""
        stand_ins = [self.round_.full_norms.get(node, 0.0) for node in self.round_.nodes]
        return np.asarray(np.maximum(self.updates.norms, stand_ins) * self.length_factors)

    @property
    def full_lengths(self) -> Matrix:
        """The norms before any stage or stand-in shortened them, normalised for data size; shape (m,)."""
        stand_ins = [self.round_.full_norms.get(node, 0.0) for node in self.round_.nodes]
        return np.asarray(np.maximum(self.updates.lengths, stand_ins / self.updates.scales))

    @property
    def claimed_sizes(self) -> Matrix:
        """The example count that each node reports, or 1 if it reports none; shape (m,)."""
        return np.array([update.weight or 1.0 for update in self.round_.updates])

    @property
    def trusted_nodes(self) -> set[int]:
        """The ids of the nodes that the roster trusts."""
        weights = self.updates.weights
        return set() if weights is None else set(compress(self.round_.nodes, weights.trusted))

    def expected(self, trim: int | float) -> int:
        """Return how many of the round's updates are assumed Byzantine: ``trim`` (a count or fraction), capped below half.

        Unlike `attackers`, this does not subtract the updates that were already dropped.
        """
        return max(0, min(self.budget.expected(trim), (len(self.round_) - 1) // 2))

    def attackers(self, trim: int | float, among: int | None = None) -> int:
        """Return how many remaining updates may be Byzantine, capped below half of ``among`` (by default, their number).

        ``trim`` is the configured count or fraction. Updates that a stage has removed (`without`) are deducted from it. Updates
        that a filter gave zero weight are not, because they may have been honest.
        """
        return max(0, min(self.budget.left(trim), ((len(self.round_) if among is None else among) - 1) // 2))

    def scaled(self, factors: Matrix, stage: str) -> Survivors:
        """Scale each update's arrays by ``factors`` in [0, 1], shape (m, arrays). Reports attribute this to ``stage``.

        A node is exempt if it is trusted, or if its weight exceeds the total weight assumed to be Byzantine.
        """
        shape = (len(self.round_), len(self.round_.layout.compressed))
        require(np.shape(factors) == shape, f"shape of the factors of {stage!r}", np.shape(factors), str(shape))
        wrong = np.asarray(factors)[~((factors >= 0) & (factors <= 1))]
        require(not wrong.size, f"factors of {stage!r}", wrong[:1].tolist(), "in [0, 1]")
        if not ((factors := np.where(self.spared[:, None], 1.0, factors)) < 1).any():
            return self
        return replace(self, array_factors={**self.array_factors, stage: factors * self.array_factors.get(stage, 1)})

    def weighted(self, factors: Mapping[int, float], stage: str) -> Survivors:
        """Multiply the weights of some nodes, by id, with ``factors`` in [0, 1]. The other nodes gain what these lose.

        The same nodes are exempt as in `scaled`. A factor of zero drops an update, but later stages expect as many attackers.
        """
        require(isinstance(factors, Mapping), f"factors of {stage!r}", type(factors).__name__, "a mapping by node id")
        unknown = [*set(factors).difference(self.round_.nodes, self.causes)]
        require(not unknown, f"nodes that {stage!r} weights", unknown[:1], "ids from survivors.round_.nodes")
        credits, causes = self._lowered(self.credits, factors, stage)
        if credits == self.credits and causes == self.causes:
            return self  # with its sum, if that is already computed
        return replace(self, credits=credits, causes=causes)

    def dropped_for(self, arrays: Mapping[int, int], stage: str) -> Survivors:
        """Give some nodes zero weight, as `weighted` does. ``arrays`` has, by node id, the index of the array to report."""
        if not arrays:
            return self
        rest = self.weighted(dict.fromkeys(arrays, 0.0), stage)
        causes = {node: Cause(stage, self.array_names[array]) for node, array in arrays.items() if rest.credits.get(node) == 0}
        return replace(rest, causes={**rest.causes, **causes})

    def shortened(self, factors: Matrix, stage: str) -> Survivors:
        """Scale whole updates by ``factors`` in [0, 1], shape (m,). Unlike `scaled`, this needs no decoding."""
        norm_factors, causes = self._lowered(self.norm_factors, self.by_node(factors), stage)
        return replace(self, norm_factors=norm_factors, causes=causes)

    def restored(self, most: float | Mapping[int, float]) -> Survivors:
        """Give each shortened update in weight what it lost in length, up to the factor ``most``. Believed sizes stay.

        A mapping gives that factor by node id, and the nodes that it lacks regain nothing.
        """
        gains = most if isinstance(most, Mapping) else dict.fromkeys(self.round_.nodes, most)
        credits = dict(self.credits)
        causes = dict(self.causes)
        for node, believed in zip(self.round_.nodes, self.updates.believed, strict=True):
            length_share = self.norm_factors.get(node, 1.0)
            if believed or node not in gains or not 0 < length_share < 1:
                continue
            credits[node] = credits.get(node, 1.0) * min(1 / length_share, gains[node])
            if length_share < REPORTED <= length_share * credits[node]:
                causes.pop(node, None)
        return replace(self, credits=credits, causes=causes)

    def _lowered(
        self, products: Mapping[int, float], factors: Mapping[int, float], stage: str
    ) -> tuple[dict[int, float], dict[int, Cause]]:
        """Multiply the nodes' earlier factors by those of a stage; return the products and the causes to report."""
        wrong = [factor for factor in factors.values() if not 0 <= factor <= 1]
        require(not wrong, f"factors of {stage!r}", wrong[:1], "in [0, 1]")
        products = dict(products)
        causes = dict(self.causes)
        for node, spared in zip(self.round_.nodes, self.spared, strict=True):
            factor = 1.0 if spared else factors.get(node, 1.0)
            if factor == 1:
                continue
            before = products.get(node, 1.0)
            products[node] = before * factor
            if before * factor < REPORTED and (factor < before or node not in causes):
                causes[node] = Cause(stage)
        return products, causes

    def suspects(self, suspicion: Mapping[int, float], trim: int | float) -> dict[int, float]:
        """Return the nodes of the highest positive ``suspicion``, as many as may be Byzantine beside those already dropped.

        The `exclusions` come first, also before their stage has run. A third of the round's nodes always stay,
        however many earlier stages have removed.
        """
        nodes = self.round_.nodes
        dropped = np.flatnonzero(self.weights == 0).tolist()
        counting = np.flatnonzero(self.weights).tolist()
        excluded = [i for i in counting if nodes[i] in self.exclusions.nodes]
        rows = [i for i in counting if suspicion.get(nodes[i], 0) > 0 and nodes[i] not in self.exclusions.nodes]
        rows = dropped + excluded + sorted(rows, key=lambda i: -suspicion[nodes[i]])
        if self.updates.weights is not None:
            rows = self.updates.weights.droppable(rows)
        fewest_kept = math.ceil(len({*nodes, *self.causes}) / 3)
        most = min(self.attackers(trim), max(0, len(nodes) - fewest_kept))
        return {nodes[i]: suspicion[nodes[i]] for i in rows[:most] if self.weights[i] and suspicion.get(nodes[i], 0) > 0}

    def without(self, nodes: Collection[int], stage: str) -> Survivors:
        """Drop the updates of ``nodes``, with ``stage`` as the cause. Later stages expect that many fewer attackers."""
        unknown = [*set(nodes).difference(self.round_.nodes)]
        require(not unknown, f"nodes that {stage!r} drops", unknown[:1], "ids from survivors.round_.nodes")
        nodes = dict.fromkeys(nodes)
        kept = np.flatnonzero([node not in nodes for node in self.round_.nodes])
        return replace(
            self,
            round_=self.round_.without(nodes),
            updates=self.updates.without(nodes),
            budget=self.budget.charged(len(self.round_) - kept.size),
            causes={**self.causes, **dict.fromkeys(nodes, Cause(stage))},
            filtered=self.filtered.subset(kept),
            array_factors={name: factors[kept] for name, factors in self.array_factors.items()},
        )

    @property
    def is_clipped(self) -> bool:
        """Whether a stage has chosen to clip single arrays or coordinates, or to add momentum, when the updates are summed."""
        return bool(self.array_factors) or self.coordinate_clipping is not None or self.momentum_by_array is not None

    @property
    def factors(self) -> Matrix:
        """The product of all stages' per-array scale factors (`scaled`), shape (m, arrays)."""
        return functools.reduce(np.multiply, self.array_factors.values(), np.ones((len(self.round_), len(self.array_names))))

    @property
    def length_factors(self) -> Matrix:
        """Each update's overall scale factor, shape (m,), from the filters, norm clipping and data-size normalisation."""
        filter_factors = np.where(self.shares > 0, np.minimum(self.shares, 1), 1)
        return np.asarray(filter_factors * self._in_order(self.norm_factors) / self.updates.scales)

    @property
    def spared(self) -> npt.NDArray[np.bool_]:
        """A mask, shape (m,), of the updates exempt from clipping: trusted, or weighing more than all attackers could."""
        weights = self.updates.weights
        return np.zeros(len(self.round_), np.bool_) if weights is None else weights.undroppable

    @functools.cached_property
    def combinations(self) -> Matrix:
        """The input of the aggregation rule: k weighted sums of the m updates, as coefficients of shape (k, m).

        With unequal node weights or norm clipping there is a single row, the weighted mean.
        """
        if not self.credits and not self.norm_factors:
            return self._before_factors
        sizes = np.where(self.shares > 0, self.updates.sizes, 0.0)
        credited = self.credited_sizes
        if not credited.any():
            return np.zeros((0, len(sizes)))
        gains = np.divide(credited / credited.sum(), sizes / sizes.sum(), out=np.zeros_like(sizes), where=credited > 0)
        return np.asarray(self._before_factors.mean(axis=0) * gains * self._in_order(self.norm_factors))[None, :]

    @property
    def credited_sizes(self) -> Matrix:
        """The sizes after `weighted`, shape (m,). They are capped again, so that doubts cannot give attackers a majority."""
        credited = np.where(self.shares > 0, self.updates.sizes * self._in_order(self.credits), 0.0)
        counting = credited > 0
        if counting.any():
            trim = min(self.context.trim, (int(counting.sum()) - 1) // 2)
            credited[counting] = capped(credited[counting], trim, (self.updates.believed | self.spared)[counting])
        return credited

    @property
    def stage_shares(self) -> Matrix:
        """The fraction of each update that `shortened` and `weighted` have left, shape (m,)."""
        return self._in_order(self.norm_factors) * self._in_order(self.credits)

    @property
    def is_weighted_mean(self) -> bool:
        """Whether weights or norm clipping have merged the filters' `combinations` into one."""
        return bool(self.updates.weights or self.credits or self.norm_factors)

    def _in_order(self, factors: Mapping[int, float]) -> Matrix:
        return np.array([factors.get(node, 1.0) for node in self.round_.nodes])

    @functools.cached_property
    def _before_factors(self) -> Matrix:
        weights = self.updates.weights
        return self._rows if weights is None else weights.average(self._rows)[0]

    @functools.cached_property
    def shares(self) -> Matrix:
        """The fraction of each update that the filters kept, shape (m,); 0 if they dropped it."""
        weights = self.updates.weights
        return surviving_shares(self._rows, np.ones(len(self._rows))) if weights is None else weights.average(self._rows)[1]

    @property
    def _rows(self) -> Matrix:
        return selection(np.arange(len(self.round_)), len(self.round_)) if self.filtered.rows is None else self.filtered.rows

    @functools.cached_property
    def weights(self) -> Matrix:
        """The coefficient of each update in the aggregated mean, shape (m,)."""
        return np.asarray(self.combinations.mean(axis=0))

    def by_node(self, values: Matrix | None) -> dict[int, float]:
        """Map each update's node id to its entry in ``values``, shape (m,); empty for None."""
        return {} if values is None else dict(zip(self.round_.nodes, values.tolist(), strict=True))


def _columns(rows: Matrix, kept: npt.NDArray[np.intp]) -> Matrix:
    """Return these columns of the filters' coefficients, without the rows that become zero."""
    return np.asarray(rows[:, kept][rows[:, kept].any(axis=1)])
