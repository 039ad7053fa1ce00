"""`Comparison`, the stage that measures the directions of the updates for the later ones."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import compress
from typing import Any, ClassVar, NamedTuple

import numpy as np
import numpy.typing as npt
from flwr.app import Array, ArrayRecord, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.ops.products import RUN
from flwr_robustcomp.errors import WireError, require
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.cosines import Cosines
from flwr_robustcomp.filters.early_mean import EarlyMean
from flwr_robustcomp.strategies.core.packed_updates import PackedUpdates
from flwr_robustcomp.strategies.core.round import Outcome, Round
from flwr_robustcomp.strategies.defence.length_screen import NORM_MARGIN
from flwr_robustcomp.strategies.defence.notes import Directions
from flwr_robustcomp.strategies.defence.stage import Stage, tuned
from flwr_robustcomp.strategies.defence.state import ids_from_bytes, ids_to_bytes
from flwr_robustcomp.strategies.defence.survivors import Survivors
from flwr_robustcomp.strategies.defence.witnesses import MOST_ENTRIES, MOST_WITNESSES, Witnesses
from flwr_robustcomp.strategies.nodes.symptoms import Evidence

__all__ = ["Comparison"]


@dataclass(frozen=True)
class _Stored:
    """`PackedUpdates` as a checkpoint holds them. Parsing them takes the model's layout, which comes with the next round."""

    arrays: Sequence[Array]  # by node, then by span
    factors: Matrix


@dataclass(frozen=True)
class _LastRound:
    number: int
    nodes: Sequence[int]
    updates: PackedUpdates | _Stored
    conformity: Matrix
    lead: Matrix


class _State(NamedTuple):
    spread: EarlyMean = EarlyMean()
    last: _LastRound | None = None
    agreements: tuple[float, ...] = ()  # of the first rounds; none in a run that release 0.6.0 began
    typical: frozenset[int] = frozenset()  # the nodes whose first update was like the others
    atypical: frozenset[int] | None = None  # the rest; None before the first round, and as release 0.7.0 left a run
    consistency: EarlyMean = EarlyMean()
    settled: bool = False


@dataclass(frozen=True)
class Comparison(Stage):
    """Measure the `Directions` of the updates for the later stages. It changes no update.

    The *witnesses* are this round's updates, or a random sample of them. For every update x of this round and of the last one,
    as clipped so far, and every witness w of another node, the stage takes

        cos(x, w) = <x, w> / (||x|| ||w||).

    It runs before the first stage that reads directions, whether or not a chain lists it. Its state is one round of packed
    updates.

    The run's agreement is that of its first round, or the median of the first three if nodes are sampled. Later rounds would
    not do: honest nodes agree less as the model converges, and more while they undo an attack. The consistency does not fade
    as the model converges, so it is averaged over the rounds without a common direction, in which no attack is being undone.

    A node's first update shows whether it is typical, in whichever round it comes. Near the optimum, only that tells a node
    that begins to reverse its update from a site with a feature shift. A node is atypical if that update had at most half of
    the median support. In a round without a common direction, it is atypical if the update was among the t longest, or over
    1.5 times as long as the median.

    An atypical node is among `Directions.differing` while its last and present updates both oppose the m nodes mildly:

        -min(3 / (m - 1), max(agreement, consistency) - the median support) <= support < 0.

    The consistency stands in for the agreement that a run has missed by beginning late, because nodes agree with each other at
    most as with themselves.

    Parameters
    ----------
    witnesses, entries : int
        The most witnesses, and about the most coordinates of all of them together. Beyond these, the secret seed draws a
        sample. More witnesses average its noise out, so each needs fewer coordinates.
    sketch : int, optional
        The number of coordinates of each update, in the place of ``entries``. By default it is the strategy's.
    iid_spread : float
        The heterogeneity is the spread of the cosines as a multiple of this, from 1 up to ``most_heterogeneity``.
        The scores' unit is at least this share of the agreement, so that a harmless difference does not add up to a doubt.
    iid_leeway : float
        The leeway of an unusual site (`Cosines.scores`) among IID nodes. It falls to 1 as the heterogeneity grows, because the
        deviation of non-IID nodes already allows for such a site.
    fresh_change, least_novelty : float
        Updates that hardly change, as under client momentum, repeat their scores, and `Reputation` would add up chance. So
        scores shrink by the root of the novelty: `Cosines.change` over ``fresh_change``, from ``least_novelty`` up to 1.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp import Aggregator
    >>> from flwr_robustcomp.stages import Comparison, Reputation
    >>> updates = 1 + np.random.default_rng(0).normal(size=(50, 100))
    >>> updates[0] *= -1
    >>> aggregate = Aggregator(trim=1, filters=[Comparison(witnesses=8), Reputation()], seed=0)
    >>> _ = aggregate(updates)
    >>> aggregate.weights[0]
    0.0
    """

    witnesses: int = tuned(MOST_WITNESSES, least=3)
    entries: int = tuned(MOST_ENTRIES, least=1 << 10)
    sketch: int | None = None
    iid_spread: float = tuned(0.07, least=0.001, most=1)
    most_heterogeneity: float = tuned(4.0, least=1)
    iid_leeway: float = tuned(2.0, least=1)
    fresh_change: float = tuned(0.05, least=0.001, most=2)
    least_novelty: float = tuned(0.05, least=0, most=1)

    name: ClassVar[str] = "comparison"

    def __post_init__(self) -> None:
        super().__post_init__()
        is_size = self.sketch is None or (isinstance(self.sketch, int) and self.sketch >= RUN)
        require(is_size, f"sketch of {self.name!r}", self.sketch, f"an integer from {RUN}, or None")

    def __call__(self, survivors: Survivors, state: _State) -> tuple[Survivors, _State]:
        """Add the `Directions`, unless too few nodes have moved to outvote one."""
        round_ = survivors.round_
        witnesses = Witnesses.draw(survivors, self, self.witnesses, self.entries, self.sketch)
        if witnesses is None:
            return survivors, state._replace(last=None)
        nodes = witnesses.nodes
        last = state.last
        cosines, past = _measure(witnesses, last, round_)
        atypical_before = _atypical(state)
        state = _with_new_nodes(state, survivors, witnesses, cosines)
        state = _with_round(state, cosines, sampled=survivors.context.sampled, new_site=state.atypical != atypical_before)
        if last is not None and past is not None and not cosines.have_direction():
            consistency = past.consistency(np.array([node not in round_.stand_ins for node in last.nodes]))
            if consistency is not None:
                state = state._replace(consistency=state.consistency.after(max(0.0, consistency)))

        agreement = statistics.median_low(state.agreements or [0.0])
        least_deviation = self.iid_spread * agreement
        cosines = replace(cosines, least_deviation=least_deviation)
        heterogeneity = float(np.clip(state.spread.value / self.iid_spread, 1, self.most_heterogeneity))
        directions = Directions(
            nodes, cosines, {}, heterogeneity, agreement, consistency=state.consistency.value, settled=state.settled
        )
        if last is not None and past is not None:
            directions = self._with_hindsight(directions, last, replace(past, least_deviation=least_deviation), state.typical)
        this_round = _LastRound(round_.number, nodes, witnesses.updates, cosines.conformity, cosines.lead(witnesses.attackers))
        return replace(survivors, directions=directions), state._replace(last=this_round)

    def _with_hindsight(
        self, directions: Directions, last: _LastRound, cosines: Cosines, typical: frozenset[int]
    ) -> Directions:
        """Score the last round's updates by their ``cosines`` with this round's witnesses."""
        leeway = max(1.0, self.iid_leeway / directions.heterogeneity)
        novelty = np.clip(cosines.change() / self.fresh_change, self.least_novelty, 1)
        scores = math.sqrt(novelty) * cosines.scores(last.conformity, last.lead, leeway)
        hindsight = dict(zip(last.nodes, scores.tolist(), strict=True))

        def differing(before_convergence: float) -> set[int]:
            mild_before = set(compress(last.nodes, cosines.oppose_mildly(before_convergence)))
            mild_now = set(compress(directions.nodes, directions.cosines.oppose_mildly(before_convergence)))
            return (mild_before & mild_now) - typical

        return replace(
            directions,
            hindsight=hindsight,
            differing=differing(max(directions.agreement, directions.consistency)),
            differing_by_agreement=differing(directions.agreement),
        )

    def add_to_report(self, round_: Round, survivors: Survivors, outcome: Outcome, evidence: Evidence) -> Outcome:
        """Give the findings each node's mean cosine with the witnesses."""
        directions = survivors.directions
        if directions is not None:
            support = np.tanh(directions.cosines.support).tolist()
            evidence.agreement = dict(zip(directions.nodes, support, strict=True))
        return outcome

    def save(self, state: _State) -> RecordDict:
        """Serialise what the run has shown so far, and the last round's updates in their wire format."""
        arrays: dict[str, npt.ArrayLike] = {
            "spread": state.spread,
            "agreements": np.array(state.agreements, float),
            "typical": ids_to_bytes(sorted(state.typical)),
            "atypical": ids_to_bytes(sorted(_atypical(state))),
            "consistency": state.consistency,
            "settled": state.settled,
        }
        last = state.last
        if last is None:
            return super().save(arrays)
        arrays |= {
            "round": last.number,
            "nodes": ids_to_bytes(last.nodes),
            "factors": last.updates.factors,
            "conformity": last.conformity,
            "lead": last.lead,
        }
        records = super().save(arrays)
        records[f"{self.record}.updates"] = ArrayRecord({str(i): array for i, array in enumerate(_wire_arrays(last.updates))})
        return records

    def load(self, records: RecordDict) -> _State:
        """Load and validate the state from a checkpoint; return the initial state if there is none."""
        arrays = super().load(records)
        if not arrays:
            return _State()
        state = _State(
            spread=EarlyMean(*self._take(arrays, "spread", (), shape=(3,))),
            agreements=tuple(self._take(arrays, "agreements", (), shape=(np.size(arrays.get("agreements", ())),))),
            typical=self._take_ids(arrays, "typical") or frozenset(),  # these two since checkpoint format 8, the next since 9
            atypical=self._take_ids(arrays, "atypical"),
            consistency=EarlyMean(*self._take(arrays, "consistency", EarlyMean(), shape=(3,))),
            settled=bool(self._take(arrays, "settled", 0, shape=())),
        )
        packed = records.array_records.get(f"{self.record}.updates")
        if packed is None:
            self.finite(arrays)
            return state
        return state._replace(last=self._load_last(arrays, packed))

    def _take(self, arrays: dict[str, Any], name: str, default: npt.ArrayLike, shape: tuple[int, ...]) -> Any:
        """Remove an array from a loaded state, validate it, and return its values."""
        array = np.asarray(arrays.pop(name, default))
        self.finite({name: array}, ["agreements"], **{name: shape})
        return array.tolist()

    def _take_ids(self, arrays: dict[str, Any], name: str) -> frozenset[int] | None:
        if name not in arrays:
            return None
        ids = self._take(arrays, name, (), shape=(arrays[name].size // 8, 8))
        return frozenset(ids_from_bytes(np.array(ids)))

    def _load_last(self, arrays: dict[str, Any], packed: ArrayRecord) -> _LastRound:
        require(bool(arrays), f"state of {self.name!r}", [], "the round, nodes and factors of its updates")
        m = max(1, np.size(arrays.get("conformity", ())))
        width = np.size(arrays.get("factors", ())) // m
        self.finite(arrays, round=(), nodes=(m, 8), factors=(m, width), conformity=(m,), lead=(m,))
        require(len(packed) in (m, m * width), f"updates of {self.name!r}", len(packed), f"those of {m} nodes")
        updates = _Stored([*packed.values()], arrays["factors"])
        return _LastRound(int(arrays["round"]), ids_from_bytes(arrays["nodes"]), updates, arrays["conformity"], arrays["lead"])


def _with_round(state: _State, cosines: Cosines, *, sampled: bool, new_site: bool) -> _State:
    """Add a round's spread, its agreement if it is one of the first, and whether a site has begun on a trained model."""
    first_rounds = 3 if sampled else 1  # three outvote one sample that is full of attackers
    if state.spread.rounds < first_rounds:
        state = state._replace(agreements=(*state.agreements, cosines.agreement()))
    # A trained model carries the noise of its last steps, which all nodes undo together. So one more round counts here.
    if state.spread.rounds <= first_rounds:
        begins_trained = not cosines.have_direction()
    else:
        begins_trained = new_site and not sampled  # a sampled node's first reply may be late by chance
    return state._replace(settled=state.settled or begins_trained, spread=state.spread.after(cosines.spread()))


def _with_new_nodes(state: _State, survivors: Survivors, witnesses: Witnesses, cosines: Cosines) -> _State:
    """Sort the nodes that reply for the first time: by their direction if the round has one, and else by their length."""
    nodes = witnesses.nodes
    atypical = _atypical(state)
    new = frozenset(nodes) - state.typical - atypical
    if cosines.have_direction():
        ordinary = set(compress(nodes, cosines.conformity > 1 / 2))
    else:
        lengths = survivors.full_lengths
        longest = min(np.sort(lengths)[-1 - witnesses.attackers], NORM_MARGIN * np.median(lengths))
        ordinary = set(compress(survivors.round_.nodes, lengths <= longest))
    return state._replace(typical=state.typical | (new & ordinary), atypical=atypical | (new - ordinary))


def _atypical(state: _State) -> frozenset[int]:
    if state.atypical is None and state.last is not None:
        return frozenset(state.last.nodes) - state.typical
    return state.atypical or frozenset()


def _measure(witnesses: Witnesses, last: _LastRound | None, round_: Round) -> tuple[Cosines, Cosines | None]:
    """Return the cosines of this round's updates, and those of the last round's if they can be compared."""
    if last is not None:
        updates = _comparable(last, round_)
        if updates is not None:
            return witnesses.cosines_beside(last.nodes, updates)
    return witnesses.cosines(), None


def _comparable(last: _LastRound, round_: Round) -> PackedUpdates | None:
    """Return the last round's updates; None if the run has since changed its model or, in a pause, its compressor."""
    updates = last.updates
    if last.number >= round_.number:
        return None
    if isinstance(updates, PackedUpdates):
        if updates.layout != round_.layout:
            return None
        return updates
    spans = round_.packing.spans(round_.layout, last.number, reading=True)
    if len(updates.arrays) != len(last.nodes) * len(spans) or updates.factors.shape[1] != len(round_.layout.shapes):
        return None
    readers = [wire.PackedReader(span.compressor, span.shape, span.dtype) for span in spans]
    arrays = iter(updates.arrays)
    try:
        payloads = [[reader.read(next(arrays)) for reader in readers] for _ in last.nodes]
    except WireError:
        return None
    return PackedUpdates(round_.layout, spans, payloads, updates.factors)


def _wire_arrays(updates: PackedUpdates | _Stored) -> Sequence[Array]:
    if isinstance(updates, _Stored):
        return updates.arrays
    compressors = [span.compressor for span in updates.spans]
    return [array for payloads in updates.payloads for array in map(wire.pack, payloads, compressors)]
