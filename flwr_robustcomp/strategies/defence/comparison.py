"""`Comparison`, the stage that measures the directions of the updates for the later ones."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import compress
from typing import ClassVar, NamedTuple

import numpy as np
import numpy.typing as npt
from flwr.app import Array, ArrayRecord, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.ops.products import RUN
from flwr_robustcomp.errors import WireError, require
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.cosines import Cosines
from flwr_robustcomp.filters.early_mean import EarlyMean
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.strategies.core.packed_updates import PackedUpdates, cosines_with_witnesses, draw_blocks
from flwr_robustcomp.strategies.core.round import Outcome, Round
from flwr_robustcomp.strategies.defence.notes import Directions
from flwr_robustcomp.strategies.defence.stage import Stage, tuned
from flwr_robustcomp.strategies.defence.state import ids_from_bytes, ids_to_bytes
from flwr_robustcomp.strategies.defence.survivors import Survivors
from flwr_robustcomp.strategies.defence.unit_updates import unit_updates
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
    typical: frozenset[int] = frozenset()  # the nodes that had over half of the median support in these rounds


@dataclass(frozen=True)
class Comparison(Stage):
    """Measure the `Directions` of the updates for the later stages. It changes no update.

    The *witnesses* are this round's updates, or a random sample of them. For every update x of this round and of the last one,
    as clipped so far, and every witness w of another node, the stage takes

        cos(x, w) = <x, w> / (||x|| ||w||).

    It runs before the first stage that reads directions, whether or not a chain lists it. Its state is one round of packed
    updates.

    The run's agreement is that of its first round, or the median of the first three if nodes are sampled. Later rounds would
    not do: honest nodes agree less as the model converges, and more while they undo an attack. These rounds also show which
    nodes are typical. Near the optimum, only that tells a node that reverses its update from a site with another scanner.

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

    witnesses: int = tuned(32, least=3)
    entries: int = tuned(1 << 20, least=1 << 10)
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
        if not survivors.expected(self.trim):
            return survivors, state._replace(last=None)
        nodes, updates = unit_updates(survivors)
        attackers = min(survivors.expected(self.trim), (len(nodes) - 1) // 2)
        if attackers < 1:
            return survivors, state._replace(last=None)
        rng = generator(survivors.context.seed, self.name, round_=round_.number)
        witnesses = np.sort(rng.permutation(len(nodes))[: self.witnesses])
        trim = min(math.ceil(attackers * len(witnesses) / len(nodes)), (len(witnesses) - 1) // 2)
        if self.sketch is None:
            coordinates = self.entries // len(witnesses)
        else:
            coordinates = self.sketch

        def cosines_of(senders: Sequence[int], values: Matrix) -> Cosines:
            same_node = np.equal.outer(np.array(senders, np.uint64), np.array(nodes, np.uint64)[witnesses])
            return Cosines(values, same_node, trim, min(round_.folding.dimension, coordinates))

        moving = survivors.array_norms.max(axis=0) > 0
        strata = draw_blocks(round_.folding.folded_shapes, moving, coordinates, rng, len(nodes))
        last = state.last
        last_updates = None if last is None else _comparable(last, round_)
        rounds = [updates]
        if last_updates is not None and round_.folding.overlaps(last_updates.folding):
            rounds.append(last_updates)
        present, *past = cosines_with_witnesses(rounds, witnesses, strata)

        cosines = cosines_of(nodes, present)
        agreements = state.agreements
        typical = state.typical
        first_rounds = 3 if survivors.context.sampled else 1  # three outvote one sample that is full of attackers
        if state.spread.rounds < first_rounds:
            agreements = (*agreements, cosines.agreement())
            typical = typical.union(compress(nodes, cosines.conformity > 1 / 2))
        agreement = statistics.median_low(agreements or [0.0])
        least_deviation = self.iid_spread * agreement
        cosines = replace(cosines, least_deviation=least_deviation)
        spread = state.spread.after(cosines.spread())
        heterogeneity = float(np.clip(spread.value / self.iid_spread, 1, self.most_heterogeneity))
        directions = Directions(nodes, cosines, {}, heterogeneity, agreement)
        if last is not None and past:
            past_cosines = replace(cosines_of(last.nodes, past[0]), least_deviation=least_deviation)
            directions = self._with_hindsight(directions, last, past_cosines, typical)
        this_round = _LastRound(round_.number, nodes, updates, cosines.conformity, cosines.lead(attackers))
        return replace(survivors, directions=directions), _State(spread, this_round, agreements, typical)

    def _with_hindsight(
        self, directions: Directions, last: _LastRound, cosines: Cosines, typical: frozenset[int]
    ) -> Directions:
        """Score the last round's updates by their ``cosines`` with this round's witnesses."""
        leeway = max(1.0, self.iid_leeway / directions.heterogeneity)
        novelty = np.clip(cosines.change() / self.fresh_change, self.least_novelty, 1)
        scores = math.sqrt(novelty) * cosines.scores(last.conformity, last.lead, leeway)
        hindsight = dict(zip(last.nodes, scores.tolist(), strict=True))
        mild_before = set(compress(last.nodes, cosines.oppose_mildly(directions.agreement)))
        mild_now = set(compress(directions.nodes, directions.cosines.oppose_mildly(directions.agreement)))
        return replace(directions, hindsight=hindsight, differing=(mild_before & mild_now) - typical)

    def add_to_report(self, round_: Round, survivors: Survivors, outcome: Outcome, evidence: Evidence) -> Outcome:
        """Give the findings each node's mean cosine with the witnesses."""
        directions = survivors.directions
        if directions is not None:
            support = np.tanh(directions.cosines.support).tolist()
            evidence.agreement = dict(zip(directions.nodes, support, strict=True))
        return outcome

    def save(self, state: _State) -> RecordDict:
        """Serialise the spread, the agreements, the typical nodes, and the last round's updates in their wire format."""
        arrays: dict[str, npt.ArrayLike] = {
            "spread": state.spread,
            "agreements": np.array(state.agreements, float),
            "typical": ids_to_bytes(sorted(state.typical)),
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
        state = super().load(records)
        if not state:
            return _State()
        values = state.pop("agreements", np.zeros(0))  # both since checkpoint format 8
        ids = state.pop("typical", ids_to_bytes([]))
        first_rounds = {"agreements": values, "typical": ids}
        self.finite(first_rounds, signed=["agreements"], agreements=(values.size,), typical=(ids.size // 8, 8))
        agreements = tuple(values.tolist())
        typical = frozenset(ids_from_bytes(ids))
        packed = records.array_records.get(f"{self.record}.updates")
        if packed is None:
            return _State(EarlyMean(*self.finite(state, spread=(3,))["spread"].tolist()), None, agreements, typical)
        m = max(1, np.size(state.get("conformity")))
        arrays = np.size(state.get("factors")) // m
        self.finite(state, spread=(3,), round=(), nodes=(m, 8), factors=(m, arrays), conformity=(m,), lead=(m,))
        require(len(packed) in (m, m * arrays), f"updates of {self.name!r}", len(packed), f"those of {m} nodes")
        updates = _Stored([*packed.values()], state["factors"])
        last = _LastRound(int(state["round"]), ids_from_bytes(state["nodes"]), updates, state["conformity"], state["lead"])
        return _State(EarlyMean(*state["spread"].tolist()), last, agreements, typical)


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
