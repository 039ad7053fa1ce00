"""`Response`, the stage that drops a node whose updates climb its own loss."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, compress, pairwise
from typing import ClassVar, NamedTuple, Self

import numpy as np
import numpy.typing as npt
from torch import Tensor

from flwr_robustcomp.compressors.coding.masks import Floats, Integers, Mask
from flwr_robustcomp.compressors.coding.values import as_tensor
from flwr_robustcomp.defence.measurements import CLIMBS, Measurements, Symptom
from flwr_robustcomp.defence.packed_updates import PackedUpdates, draw_blocks
from flwr_robustcomp.defence.round import Outcome, Round
from flwr_robustcomp.defence.stage import Arrays, Stage, ids_from_bytes, ids_to_bytes, tuned
from flwr_robustcomp.defence.survivors import ExcusedDrops, OutsideScores, Survivors
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.filters.similarity import robust_deviation
from flwr_robustcomp.ops.norms import array_norm
from flwr_robustcomp.randomness import generator

_MOST_ARRAYS = 8
"""The sample comes from so many arrays, because each one costs time for every update, however little of it is read."""

_LARGEST = 1e15
"""Larger values count as zero, so that sums of squares stay finite in float32."""


class _CoordinateSample(NamedTuple):
    """n coordinates of a model. Inner products of the values that it reads are in proportion to those of their arrays."""

    places: Integers  # (n,): ascending, in the concatenation of the compressed arrays
    scales: Floats  # (n,): the root of how many coordinates each stands for

    @classmethod
    def draw(cls, round_: Round, size: int, rng: np.random.Generator) -> Self:
        """Draw about ``size`` coordinates in whole blocks. An array's chance follows the square of its median update."""
        layout = round_.layout
        norms = np.median(round_.array_norms(), axis=0)
        priorities = norms / np.sqrt(rng.exponential(size=len(norms)))
        is_drawn = (norms > 0) & (priorities >= np.sort(priorities)[-_MOST_ARRAYS:][0])
        places = [np.zeros(0, np.int64)]
        scales = [np.zeros(0)]
        for array, ranges, weight in draw_blocks(layout.shapes, is_drawn, size, rng, len(round_)):
            for part in ranges:
                places.append(layout.compressed[array].start + np.arange(part.start, part.stop))
                scales.append(np.full(part.stop - part.start, np.sqrt(weight)))
        return cls(np.concatenate(places), np.concatenate(scales, dtype=np.float32))

    def take(self, columns: Integers) -> Self:
        """Return the sample with only these of its coordinates."""
        return self._replace(places=self.places[columns], scales=self.scales[columns])

    def ranges(self, round_: Round) -> list[slice]:
        """Return the range that each of its arrays has in the sample."""
        sizes = [places.size for _, places in self._by_array(round_)]
        return [slice(*ends) for ends in pairwise([0, *accumulate(sizes)])]

    def of_models(self, round_: Round, nodes: Sequence[int]) -> Floats:
        """Return the model that some nodes have trained: shape (n,) if all were sent the same, and otherwise (m, n)."""
        if not round_.models:
            return self._of_model(round_, round_.model)
        return np.array([self._of_model(round_, round_.models[node]) for node in nodes])

    def _of_model(self, round_: Round, model: Mapping[str, Tensor]) -> Floats:
        slots = round_.layout.compressed
        parts = [model[slots[array].name].take(as_tensor(places)) for array, places in self._by_array(round_)]
        return self._scaled(np.concatenate([part.float().numpy() for part in parts]))

    def of_updates(self, round_: Round, updates: Sequence[Update]) -> Floats:
        """Return some of the round's updates as they were sent, shape (m, n)."""
        factors = np.ones((len(updates), len(round_.layout.shapes)))
        packed = PackedUpdates(round_.layout, round_.spans, [update.payloads for update in updates], factors)
        places = dict(self._by_array(round_))
        batches = [batch.decoded_at(places) for batch in packed.batches()]
        return self._scaled(batches[0] if len(batches) == 1 else np.vstack(batches))

    def _by_array(self, round_: Round) -> Iterator[tuple[int, Integers]]:
        """Yield the index of each array in the sample, and the places within it."""
        slots = round_.layout.compressed
        edges = self.places.searchsorted([slot.stop for slot in slots])
        for array, places in enumerate(np.split(self.places, edges[:-1])):
            if places.size:
                yield array, places - slots[array].start

    @np.errstate(over="ignore", invalid="ignore")
    def _scaled(self, values: Floats) -> Floats:
        scaled = values.astype(np.float32, copy=False)
        scaled *= self.scales
        if not array_norm(scaled.ravel(), math.inf) < _LARGEST:
            scaled[~(abs(scaled) < _LARGEST)] = 0
        return scaled


_ENTRIES = 1 << 19
"""The most sampled coordinates of all nodes together. Each takes two numbers of float32, which makes 4 MiB."""

_MOST_COORDINATES = 1 << 15
"""The most of one node. Sampling then moves a response by about 0.01."""

_MOST_NODES = 2048
"""Beyond so many, the nodes that have not replied for longest are forgotten."""

_ERRORS = 3.0
"""A cosine is negative only from so many of its standard errors on, which are large in a small model."""

_DEVIATIONS = 4.0
"""It must also be so many observed standard deviations below the usual one. Few nodes give only a rough estimate of these."""

_RENEWAL = 1 / 4
"""The weight of the latest round in the estimate of that deviation."""

_JUMP = 1.25
"""An update that grows by more than this factor at once has had more steps. One that climbs grows slowly."""


class _NodePasts(NamedTuple):
    """What is remembered of N nodes, in n sampled coordinates. The nodes that replied last come last."""

    nodes: npt.NDArray[np.uint64]  # (N,)
    replies: Integers  # (N,): how many the means hold
    debts: Floats  # (N,): minus the sum of a node's responses since it was dropped; 0 unless it is
    norms: Floats  # (N,): the norm of each node's last update
    updates: Floats  # (N, n): the mean of each node's updates
    models: Floats  # (N, n): the mean of the models that it trained
    responses: Floats  # (N,): each node's last; 0 while its means hold only one reply

    @classmethod
    def of_new(cls, nodes: npt.NDArray[np.uint64], n: int) -> Self:
        count = len(nodes)
        zeros = np.broadcast_to(np.float32(0), (count, n))
        scalars = np.zeros(count, np.float32)
        replies = np.zeros(count, np.int64)
        return cls(nodes, replies, debts=scalars, norms=scalars, updates=zeros, models=zeros, responses=scalars)

    @np.errstate(all="ignore")  # a node without a past, or whose products overflow, has not grown
    def after(self, updates: Floats, model: Floats, arrays: Sequence[slice]) -> tuple[Self, Mask]:
        """Return the pasts with one more reply each, and whose cosine is surely negative. ``arrays`` divide the sample."""
        norms = _norms(updates)
        along_mean = np.vecdot(updates, self.updates) / np.vecdot(self.updates, self.updates)
        growth = np.nan_to_num(np.minimum(norms / self.norms, along_mean), posinf=0)
        mean_updates = self.updates * np.where(growth > _JUMP, growth, 1)[:, None]
        update_changes = updates - mean_updates
        model_changes = model - self.models
        responses, is_sure = _responses(update_changes, model_changes, arrays)

        has_turned = along_mean < 0
        replies = np.where(has_turned, 1, self.replies + 1)
        shares = (1 / replies).astype(np.float32)[:, None]
        mean_updates += np.multiply(update_changes, shares, out=update_changes)
        mean_models = np.multiply(model_changes, shares, out=model_changes)
        mean_models += self.models
        debts = np.where(has_turned, 0, self.debts)
        responses = np.where(replies > 1, responses, 0)
        return type(self)(self.nodes, replies, debts, norms, mean_updates, mean_models, responses), is_sure

    def take(self, rows: Mask | Integers | slice) -> Self:
        return type(self)._make(field[rows] for field in self)

    def joined(self, later: Self) -> Self:
        if not len(self.nodes):
            return later
        return type(self)._make(map(np.concatenate, zip(self, later, strict=True)))

    def split(self, nodes: npt.NDArray[np.uint64]) -> tuple[Self, Self]:
        """Return the pasts of all other nodes, and those of ``nodes`` in their order. A new node's is empty."""
        everyone = self.of_new(np.setdiff1d(nodes, self.nodes), self.updates.shape[1]).joined(self)
        order = everyone.nodes.argsort()
        rows = order[everyone.nodes.searchsorted(nodes, sorter=order)]
        return self.take(~np.isin(self.nodes, nodes)), everyone.take(rows)


class _State(NamedTuple):
    round_: int
    sample: _CoordinateSample
    pasts: _NodePasts
    deviation: float = 0.0  # of a response, by chance; 0 until it is measured


@dataclass(frozen=True)
class Response(Stage):
    """Drop the nodes whose updates climb their own loss, as a reversed update or a gradient ascent does.

    Training descends a loss that curves upwards: as the model w moves a node's way, its update x shrinks along that way. So

        response = cos(x - the mean of the node's earlier updates, w - the mean of the models that it trained then)

    is positive for nearly any data, and negative if the node reverses its update. No other node's data matter. FLDetector
    (Zhang et al. 2022) has a related idea. Under strong label skew, honest updates oppose each other too, so the stages
    that compare nodes miss a reversal.

    A loss can curve downwards in a small array, such as the router of a mixture of experts, whereas a reversal shows in most
    weights. So the cosine is also taken in each array, and the response is at least their median by size.

    A site that gains examples or epochs suddenly sends a longer update along its usual way. So if an update is over a quarter
    longer than the node's last, the mean is first stretched to match. And if an update turns against the mean, as when a
    node breaks or is repaired, the node begins anew.

    A node is dropped once its response is below -``tolerance`` and beyond chance, while the usual response is above
    ``tolerance``. On a plateau, or while a learning rate warms up, that is lower. Chance is how much the nodes' responses have
    lately changed from one reply to the next, and the mean of the node's last two must be beyond it. The node returns when its
    later responses have paid back its *debt*, or when the usual one is no longer positive. That affects at most t nodes. A
    sound node can be dropped for a few rounds, above all near a plateau. So a drop counts towards the finding "climbs" only
    while the node's response stays below -``tolerance``, the usual one is above twice the tolerance, and the debt above that.

    It reads the same secret sample of up to 32,768 coordinates in every round, and thins that out as more nodes reply. The
    means take at most 4 MiB, for up to 2,048 nodes, and a server also keeps those of the round before. A late reply has no
    response, because it belongs to an earlier model.

    Parameters
    ----------
    tolerance : float
        How far a response may be below zero. A site that the model does not serve stays near zero, so attackers could frame it
        under a stricter test.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp import Aggregator
    >>> from flwr_robustcomp.stages import Response
    >>> optima = np.random.default_rng(0).normal(size=(5, 1000))  # the nodes have nothing in common
    >>> aggregate = Aggregator(trim=1, filters=[Response()])
    >>> model = np.zeros(1000)
    >>> for _ in range(2):
    ...     updates = (model - optima) / 2
    ...     updates[0] *= -1
    ...     model = model - aggregate(updates)
    >>> aggregate.weights
    {0: 0.0, 1: 0.25, 2: 0.25, 3: 0.25, 4: 0.25}
    """

    tolerance: float = tuned(0.05, least=0, most=1)

    name: ClassVar[str] = "response"

    def __call__(self, survivors: Survivors, state: _State | None) -> tuple[Survivors, _State | None]:
        """Measure the responses of the fresh updates, add these to their nodes' means, and drop the nodes that climb."""
        round_ = survivors.round_
        attackers = survivors.expected(self.trim)
        is_measured = np.array([node not in round_.stand_ins for node in round_.nodes]) & round_.array_norms().any(axis=1)
        if not attackers or not is_measured.any():
            return survivors, state
        rng = generator(survivors.context.seed, self.name, round_=round_.number)
        if state is None or not _goes_on(state, round_):
            state = _begun(round_, rng)
        if not state.sample.places.size:
            return survivors, None

        fresh = [*compress(round_.updates, is_measured)]
        nodes = np.array([update.node_id for update in fresh], np.uint64)
        sample, pasts = _within_memory(state, len(np.union1d(nodes, state.pasts.nodes)), rng)
        others, past = pasts.split(nodes)
        present, is_sure = past.after(
            sample.of_updates(round_, fresh), sample.of_models(round_, nodes.tolist()), sample.ranges(round_)
        )

        responses = present.responses
        has_past = past.replies > 0
        usual = _usual_response(responses[has_past], present.norms[has_past], attackers)
        deviation = _deviation(state.deviation, (responses - past.responses)[has_past], attackers)
        is_negative = is_sure & (responses < -self.tolerance)
        last_two = (responses + past.responses) / 2
        is_beyond_chance = last_two < min(0.0, usual - _DEVIATIONS * deviation)
        is_climbing = is_negative & is_beyond_chance & (usual > self.tolerance)
        is_indebted = is_climbing | ((present.debts > 0) & (usual > 0))
        debts = np.where(is_indebted, present.debts - responses, 0).clip(min=0)

        pasts = others.joined(present._replace(debts=debts)).take(slice(-_MOST_NODES, None))
        return self._without_debtors(survivors, pasts, usual), _State(round_.number, sample, pasts, deviation)

    def _without_debtors(self, survivors: Survivors, pasts: _NodePasts, usual: float) -> Survivors:
        """Drop the nodes with the largest debts, also if their stand-ins count, unless a root speaks for them."""
        cleared = (survivors.note(OutsideScores) or OutsideScores()).cleared
        by_node = zip(pasts.nodes.tolist(), pasts.debts.tolist(), strict=True)
        debts = survivors.suspects({node: debt for node, debt in by_node if node not in cleared}, self.trim)
        if not debts:
            return survivors
        excused = survivors.note(ExcusedDrops) or ExcusedDrops()
        still_negative = set(pasts.nodes[pasts.responses < -self.tolerance].tolist())
        proven = {node for node, debt in debts.items() if 2 * self.tolerance < usual < debt and node in still_negative}
        excused = excused.including(debts.keys() - proven)
        return survivors.weighted(dict.fromkeys(debts, 0.0), self.name).with_note(excused)

    def add_to_report(self, round_: Round, survivors: Survivors, outcome: Outcome, measurements: Measurements) -> Outcome:
        """Give the findings the dropped nodes."""
        dropped = {node for node, verdict in outcome.filtered.items() if verdict.filter == self.name}
        measurements.symptoms |= dict.fromkeys(dropped - measurements.excused, Symptom(CLIMBS))
        return outcome

    def save(self, state: _State | None) -> Arrays:
        """Serialise the sample and the nodes' means for a checkpoint."""
        if state is None:
            return {}
        pasts = state.pasts._asdict() | {"nodes": ids_to_bytes(state.pasts.nodes.tolist())}
        return {"round": state.round_, "deviation": state.deviation, **state.sample._asdict(), **pasts}

    def load(self, records: Arrays) -> _State | None:
        """Load and validate the state from a checkpoint; return None if there is none."""
        arrays = super().load(records)
        if not arrays:
            return None
        m = np.size(arrays.get("replies", ()))
        n = np.size(arrays.get("places", ()))
        shapes: dict[str, tuple[int, ...]] = dict.fromkeys(("replies", "debts", "norms", "responses"), (m,))
        shapes |= {"nodes": (m, 8), "updates": (m, n), "models": (m, n), "places": (n,), "scales": (n,)}
        self.finite(arrays, signed=("updates", "models", "responses"), round=(), deviation=(), **shapes)
        sample = _CoordinateSample(np.sort(arrays["places"].astype(np.int64)), arrays["scales"])
        nodes = np.array(ids_from_bytes(arrays["nodes"]), np.uint64)
        pasts = _NodePasts(nodes, *(arrays[name] for name in _NodePasts._fields[1:]))
        return _State(int(arrays["round"]), sample, pasts, float(arrays["deviation"]))


def _usual_response(responses: Floats, norms: Floats, attackers: int) -> float:
    """Return the median response, in which each node counts by its clipped norm; 0 unless there are over 2t nodes.

    A node that cuts its learning rate gets a high response, even where those that train on have a negative one.
    """
    if len(norms) <= 2 * attackers:
        return 0.0
    weights = norms.clip(max=np.sort(norms)[-1 - attackers])
    if not weights.any():
        return 0.0
    return float(np.quantile(responses, 1 / 2, weights=weights.astype(float), method="inverted_cdf"))


def _deviation(earlier: float, changes: Floats, attackers: int) -> float:
    """Return how far chance moves a response, from the ``changes`` since the nodes' last ones and an ``earlier`` estimate.

    The standard error misses most of it, because a batch moves the coordinates of a layer together. Nor would the spread
    between nodes do, since non-IID nodes have steady responses that differ widely.
    """
    if len(changes) <= 2 * attackers:
        return earlier
    latest = robust_deviation(changes.astype(float)) / math.sqrt(2)
    if not earlier:
        return latest
    return math.sqrt((1 - _RENEWAL) * earlier**2 + _RENEWAL * latest**2)


def _goes_on(state: _State, round_: Round) -> bool:
    """Whether a round continues the run of a state, with a model that has the sampled coordinates."""
    return state.round_ < round_.number and state.sample.places.max(initial=0) < round_.layout.dim


def _sample_size(nodes: int) -> int:
    return min(_MOST_COORDINATES, _ENTRIES // min(nodes, _MOST_NODES))


def _begun(round_: Round, rng: np.random.Generator) -> _State:
    sample = _CoordinateSample.draw(round_, _sample_size(len(round_)), rng)
    return _State(0, sample, _NodePasts.of_new(np.zeros(0, np.uint64), len(sample.places)))


def _within_memory(state: _State, nodes: int, rng: np.random.Generator) -> tuple[_CoordinateSample, _NodePasts]:
    """Thin the sample out at random, so that the means of so many nodes fit."""
    sample = state.sample
    pasts = state.pasts
    size = _sample_size(nodes)
    if len(sample.places) <= size:
        return sample, pasts
    columns = np.sort(rng.permutation(len(sample.places))[:size])
    norms = pasts.norms * math.sqrt(size / len(sample.places))
    return sample.take(columns), pasts._replace(norms=norms, updates=pasts.updates[:, columns], models=pasts.models[:, columns])


@np.errstate(over="ignore")
def _norms(rows: Floats) -> Floats:
    return np.asarray(np.nan_to_num(np.sqrt(np.vecdot(rows, rows))))


def _responses(update_changes: Floats, model_changes: Floats, arrays: Sequence[slice]) -> tuple[Floats, Mask]:
    """Return the cosine of each pair of rows, or that of their median array by size if it is higher.

    Also return where both are more negative than random signs of the coordinates explain. Each has a standard error of its
    own, because a few large coordinates of a small array can make up most of the whole one.
    """
    pairs = [(update_changes[:, array], model_changes[:, array]) for array in arrays]
    products = np.array([np.vecdot(update, model) for update, model in pairs])  # (arrays, N)
    product_errors = np.array([_norms(update * model) for update, model in pairs])
    update_norms = np.array([_norms(update) for update, _ in pairs])
    model_norms = np.array([_norms(model) for _, model in pairs])
    sizes = np.array([array.stop - array.start for array in arrays], float)

    def higher_cosine(of_whole: Floats, by_array: Floats) -> Floats:
        whole = _cosines(of_whole, np.hypot.reduce(update_norms) * np.hypot.reduce(model_norms))
        cosines = _cosines(by_array, update_norms * model_norms)
        return np.asarray(np.maximum(whole, np.quantile(cosines, 1 / 2, axis=0, weights=sizes, method="inverted_cdf")))

    whole_product = products.sum(axis=0)
    upper_bounds = higher_cosine(whole_product + _ERRORS * np.hypot.reduce(product_errors), products + _ERRORS * product_errors)
    return higher_cosine(whole_product, products), upper_bounds < 0


def _cosines(products: Floats, norm_products: Floats) -> Floats:
    """Return the quotients; zero for a vector that is zero, or whose products overflow."""
    return np.asarray(np.nan_to_num(products / norm_products, posinf=0, neginf=0))
