"""`Comparison`, the stage that measures the directions of the updates for the later ones."""

from __future__ import annotations

import logging
import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import compress
from typing import Any, ClassVar, NamedTuple, Protocol

import numpy as np

from flwr_robustcomp.compressors.columns import RUN
from flwr_robustcomp.compressors.packing.packing import Span
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.defence.length_screen import NORM_MARGIN
from flwr_robustcomp.defence.measurements import Measurements, Notice
from flwr_robustcomp.defence.packed_updates import PackedUpdates
from flwr_robustcomp.defence.round import Outcome, Round
from flwr_robustcomp.defence.stage import Arrays, Stage, ids_from_bytes, ids_to_bytes, tuned
from flwr_robustcomp.defence.survivors import Directions, Survivors
from flwr_robustcomp.defence.witnesses import MOST_ENTRIES, MOST_WITNESSES, Witnesses
from flwr_robustcomp.errors import WireError, require
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.similarity import AGREEING, Cosines, EarlyMean

_ADJUSTING = 0.2
"""An update below this share of the model's norm only adjusts it."""

_REPEATING = 2 / 3
"""The consistency from which a node's update is mostly its own steady pull, and not noise."""

_SLIGHT = 0.02
"""An update below this share of the model's norm gives an attacker little pull. At an optimum, even IID updates cancel."""

_CANCELLING = (
    "The nodes pull against each other, so their updates nearly cancel and a few attackers could cost much accuracy. "
    "If their classes differ and they train with the plain loss, try flwr_robustcomp.clients.logit_adjusted_loss "
    '(see "Label skew" in the guide)'
)


class StoredUpdates(Protocol):
    """Packed updates in a checkpoint. Parsing them takes the model's layout, which comes with the next round."""

    def __len__(self) -> int:
        """Return the number of payloads of all updates together."""

    def read(self, spans: Sequence[Span]) -> list[list[Payload]]:
        """Return each update's payloads, or raise `WireError`."""


class _Stored(NamedTuple):
    packed: StoredUpdates
    factors: Matrix


@dataclass(frozen=True)
class _LastRound:
    number: int
    nodes: Sequence[int]
    updates: PackedUpdates | _Stored
    conformity: Matrix
    lead: Matrix


class _Memory(NamedTuple):
    spread: EarlyMean = EarlyMean()
    last: _LastRound | None = None
    agreements: tuple[float, ...] = ()  # of the first rounds
    known: frozenset[int] = frozenset()  # the nodes that have sent an update
    consistency: EarlyMean = EarlyMean()
    settled: bool = False
    typical: frozenset[int] = frozenset()  # the known nodes whose first update was like the others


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

    The run is `Directions.settled` from a round in which a node replies for the first time, and for as long as the median
    update is under a fifth of the model's norm. A model that trains from scratch is made of its updates, and a trained one is
    only adjusted by them. Among sampled nodes, only the first round can begin that.

    Near the optimum, only its past tells a site with a feature shift from one whose labels have gone wrong. So a node is
    *typical* if its first update had over half of the median support. In a round without a common direction, it is typical
    unless that update was among the t longest, or far longer than the median. Any other node is among `Directions.differing`
    while its update opposes the others mildly:

        the median support - max(agreement, consistency) <= support < 0.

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
        The dispersion is `Cosines.spread` as a multiple of this, from 1 up to ``most_heterogeneity``.
        The scores' unit is at least this share of the agreement, so that a harmless difference does not add up to a doubt.
    iid_leeway : float
        The leeway of an unusual site (`Cosines.scores`) among IID nodes. It falls to 1 as the dispersion grows, because the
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

    def __call__(self, survivors: Survivors, state: _Memory) -> tuple[Survivors, _Memory]:
        """Add the `Directions`, unless too few nodes have moved to outvote one."""
        round_ = survivors.round_
        witnesses = Witnesses.draw(survivors, self, self.witnesses, self.entries, self.sketch)
        if witnesses is None:
            return survivors, state._replace(last=None)
        nodes = witnesses.nodes
        last = state.last
        cosines, past = _measure(witnesses, last, round_)
        state = _with_settled(state, survivors, has_new_node=not state.known.issuperset(nodes))
        state = _with_new_nodes(state, survivors, witnesses, cosines)
        state = _with_round(state, cosines, sampled=survivors.context.sampled)
        if last is not None and past is not None and not cosines.have_direction():
            consistency = past.consistency(np.array([node not in round_.stand_ins for node in last.nodes]))
            if consistency is not None:
                state = state._replace(consistency=state.consistency.after(max(0.0, consistency)))

        agreement = statistics.median_low(state.agreements or [0.0])
        least_deviation = self.iid_spread * agreement
        cosines = replace(cosines, least_deviation=least_deviation)
        directions = Directions(
            nodes,
            cosines,
            {},
            dispersion=float(np.clip(state.spread.value / self.iid_spread, 1, self.most_heterogeneity)),
            agreement=agreement,
            differing=set(compress(nodes, cosines.oppose_mildly(max(agreement, state.consistency.value)))) - state.typical,
            consistency=state.consistency.value,
            settled=state.settled,
        )
        if last is not None and past is not None:
            hindsight = self._hindsight(last, replace(past, least_deviation=least_deviation), directions.dispersion)
            directions = replace(directions, hindsight=hindsight)
        this_round = _LastRound(round_.number, nodes, witnesses.updates, cosines.conformity, cosines.lead(witnesses.attackers))
        return replace(survivors, directions=directions), state._replace(last=this_round)

    def _hindsight(self, last: _LastRound, cosines: Cosines, dispersion: float) -> dict[int, float]:
        """Score the last round's updates by their ``cosines`` with this round's witnesses."""
        leeway = max(1.0, self.iid_leeway / dispersion)
        novelty = np.clip(cosines.change() / self.fresh_change, self.least_novelty, 1)
        scores = math.sqrt(novelty) * cosines.scores(last.conformity, last.lead, leeway)
        return dict(zip(last.nodes, scores.tolist(), strict=True))

    def round_notices(self, survivors: Survivors) -> Iterable[Notice]:
        """Say if the nodes have disagreed from the start, while each repeats a long update of its own."""
        directions = survivors.directions
        if directions is None or directions.agreement >= AGREEING or directions.consistency < _REPEATING:
            return ()
        if _median_norm(survivors) < _SLIGHT * survivors.round_.model_norm:
            return ()
        return [Notice("cancelling", _CANCELLING, logging.INFO)]

    def add_to_report(self, round_: Round, survivors: Survivors, outcome: Outcome, measurements: Measurements) -> Outcome:
        """Give the findings each node's mean cosine with the witnesses."""
        directions = survivors.directions
        if directions is not None:
            support = np.tanh(directions.cosines.support).tolist()
            measurements.agreement = dict(zip(directions.nodes, support, strict=True))
        return outcome

    def save(self, state: _Memory) -> Arrays:
        """Serialise what the run has shown so far, and the last round's updates, which stay packed."""
        arrays: dict[str, Any] = {
            "spread": state.spread,
            "agreements": np.array(state.agreements, float),
            "known": ids_to_bytes(sorted(state.known)),
            "typical": ids_to_bytes(sorted(state.typical)),
            "consistency": state.consistency,
            "settled": state.settled,
        }
        last = state.last
        if last is None:
            return arrays
        arrays |= {
            "round": last.number,
            "nodes": ids_to_bytes(last.nodes),
            "factors": last.updates.factors,
            "conformity": last.conformity,
            "lead": last.lead,
            "updates": last.updates.packed if isinstance(last.updates, _Stored) else last.updates,
        }
        return arrays

    def load(self, records: Arrays) -> _Memory:
        """Load and validate the state from a checkpoint; return the initial state if there is none."""
        arrays = dict(records)
        if not arrays:
            return _Memory()
        state = _Memory(
            spread=EarlyMean(*self._take(arrays, "spread", (3,))),
            agreements=tuple(self._take(arrays, "agreements", (np.size(arrays.get("agreements", ())),))),
            known=self._take_ids(arrays, "known"),
            typical=self._take_ids(arrays, "typical"),
            consistency=EarlyMean(*self._take(arrays, "consistency", (3,))),
            settled=bool(self._take(arrays, "settled", ())),
        )
        packed = arrays.pop("updates", None)
        if packed is None:
            self.finite(arrays)
            return state
        return state._replace(last=self._load_last(arrays, packed))

    def _take(self, arrays: dict[str, Any], name: str, shape: tuple[int, ...]) -> Any:
        """Remove an array from a loaded state, validate it, and return its values."""
        require(name in arrays, f"state of {self.name!r}", sorted(arrays), f"one with {name!r}")
        array = arrays.pop(name)
        self.finite({name: array}, ["agreements"], **{name: shape})
        return array.tolist()

    def _take_ids(self, arrays: dict[str, Any], name: str) -> frozenset[int]:
        ids = self._take(arrays, name, (np.size(arrays.get(name, ())) // 8, 8))
        return frozenset(ids_from_bytes(np.array(ids)))

    def _load_last(self, arrays: dict[str, Any], packed: StoredUpdates) -> _LastRound:
        require(bool(arrays), f"state of {self.name!r}", [], "the round, nodes and factors of its updates")
        m = max(1, np.size(arrays.get("conformity", ())))
        width = np.size(arrays.get("factors", ())) // m
        self.finite(arrays, round=(), nodes=(m, 8), factors=(m, width), conformity=(m,), lead=(m,))
        require(len(packed) in (m, m * width), f"updates of {self.name!r}", len(packed), f"those of {m} nodes")
        updates = _Stored(packed, arrays["factors"])
        return _LastRound(int(arrays["round"]), ids_from_bytes(arrays["nodes"]), updates, arrays["conformity"], arrays["lead"])


def _with_round(state: _Memory, cosines: Cosines, *, sampled: bool) -> _Memory:
    """Add a round's spread, and its agreement if it is one of the first."""
    first_rounds = 3 if sampled else 1  # three outvote one sample that is full of attackers
    if state.spread.rounds < first_rounds:
        state = state._replace(agreements=(*state.agreements, cosines.agreement()))
    return state._replace(spread=state.spread.after(cosines.spread()))


def _with_new_nodes(state: _Memory, survivors: Survivors, witnesses: Witnesses, cosines: Cosines) -> _Memory:
    """Note which first updates are typical: by their direction if the round has one, and else by their length."""
    new = frozenset(witnesses.nodes) - state.known
    if cosines.have_direction():
        ordinary = compress(witnesses.nodes, cosines.conformity > 1 / 2)
    else:
        lengths = survivors.full_lengths
        longest = min(np.sort(lengths)[-1 - witnesses.attackers], NORM_MARGIN * np.median(lengths))
        ordinary = compress(survivors.round_.nodes, lengths <= longest)
    return state._replace(known=state.known | new, typical=state.typical | new.intersection(ordinary))


def _with_settled(state: _Memory, survivors: Survivors, *, has_new_node: bool) -> _Memory:
    """Note whether the model was trained when the latest node joined it."""
    if survivors.context.sampled:  # a sampled node's first reply may be late by chance
        has_new_node = not state.spread.rounds
    if not (state.settled or has_new_node):
        return state
    return state._replace(settled=survivors.round_.model_norm_exceeds(_median_norm(survivors) / _ADJUSTING))


def _median_norm(survivors: Survivors) -> float:
    return float(statistics.median_low(survivors.full_lengths / survivors.round_.inflations))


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
    if len(updates.packed) != len(last.nodes) * len(spans) or updates.factors.shape[1] != len(round_.layout.shapes):
        return None
    try:
        payloads = updates.packed.read(spans)
    except WireError:
        return None
    return PackedUpdates(round_.layout, spans, payloads, updates.factors)
