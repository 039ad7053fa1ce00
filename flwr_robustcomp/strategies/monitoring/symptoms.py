"""The symptoms that one round shows of its nodes, and how far each update pulls the step.

The thresholds are tuned on benchmarks/accuracy/findings.py.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np
import torch
from flwr.app import ArrayRecord
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.arraywise.folding import can_fold
from flwr_robustcomp.defence.measurements import ROOT, Measurements, Symptom
from flwr_robustcomp.defence.packed_updates import PackedUpdates, draw_blocks
from flwr_robustcomp.defence.round import Round
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.filters.similarity import AGREEING
from flwr_robustcomp.ops.folding import CountSketch
from flwr_robustcomp.ops.hadamard import MAX_BLOCK
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.strategies.replies.validation import ValidatedReplies
from flwr_robustcomp.strategies.report import RoundReport

FAR_OUT = ("huge", "statistics")
"""The symptoms of which one reply can ruin the model."""

# Running variances.
_FAR_VARIANCE = 30.0  # a ratio; non-IID labels give about 2, and inputs of k times the scale k^2
_SETTLED_VARIANCE = 0.95  # of the last model's; until then, a node that takes more steps has a lower variance

# The peak, which is the largest median norm so far.
_PEAK_DECAY = 0.99  # in each round
_PEAK_GROWTH = 2  # the most in one round
_NEAR_PEAK = 5  # a norm within this multiple of it is not huge: a node that converges last is not broken
_BROKEN_MEDIAN = 100  # a median norm beyond this multiple of it is a broken node's, if another norm is near the peak

# An update's norm, as a multiple of the usual one.
_SHORT_NORM = 0.02
_ORDINARY_NORM = 1.2
_LARGE_NODES_NORM = 2  # the least that fits a reported size of `_HUGE_SIZE`
_MOST_ALIGNED_NORM = 5
HUGE_NORM = 20

# Its length, which is that multiple after allowing for the node's size.
_TELLING_LENGTH = 0.7  # a shorter update's direction is too noisy to judge alone
_RAISED_LENGTH = 1.5
_LONG_LENGTH = 2

# A node's reported examples, as a multiple of the usual number.
_SMALL_SIZE = 0.5
_LARGE_SIZE = 2
_HUGE_SIZE = 100

# Its agreement, which is its mean cosine with the majority.
_LEAST_CONSENSUS = 0.05  # below this usual agreement, there is no direction to oppose
_OPPOSED_SHARE = 0.5  # of the usual agreement
_ALIGNED_SHARE = 0.8
_ALIGNED_COSINE = 0.5
_FAR_COSINE = 0.25  # the least distance from the usual agreement that is far
_FAR_DEVIATIONS = 8  # the same, in median absolute deviations
_FEWEST_FOR_SPREAD = 5  # replies

# The share of its update that the defence keeps, as a multiple of the usual share.
_HELD_SHARE = 0.5
_HELD_ORDINARY_SHARE = 0.25  # by chance, the reputation halves an ordinary update's weight for a few rounds


class Move(NamedTuple):
    """An update's norm, that times its weight in the step, and for a heavy node a sketch of its direction."""

    norm: float
    pull: float
    sketch: tuple[int, ...] = ()


@dataclass
class Evidence:
    """A round's measurements beyond its report. The `Monitor` fills them in, and `examine` completes them."""

    peak: float = 0.0  # the largest median norm so far, slowly fading; 0 before the first
    defence: Measurements = field(default_factory=Measurements)
    symptoms: dict[int, Symptom] = field(default_factory=dict)  # each node's gravest
    fresh: Sequence[int] = ()  # the nodes with a new reply, so that a stand-in is judged once
    collapse: Symptom | None = None  # of the new model's statistics
    moves: Mapping[int, Move] | None = None  # for `ChangeWatch`

    @np.errstate(all="ignore")  # a ratio of hostile values may be infinite or undefined
    def compare_variances(self, updates: Sequence[Update], model: Mapping[str, Tensor], new: ArrayRecord | None) -> None:
        """Compare the nodes' running variances with each other, and the ``new`` model's with theirs and the last model's."""
        sent = [update.buffers | update.exact for update in updates]
        sent_names = {name for arrays in sent for name in arrays}
        for name, before in model.items():
            if name not in sent_names or not _may_be_variance(name, before):
                continue
            last, *means = _mean_entries(before, [arrays.get(name, before) for arrays in sent])
            if max(last, *means) <= _FAR_VARIANCE * min(last, *means):
                continue
            median = statistics.median_low(means)
            usual = median
            if self.peak and median > _FAR_VARIANCE * last:  # broken nodes can fill a small sample
                usual = last

            ratios = np.array(means) / usual
            far = ratios > _FAR_VARIANCE
            if median > _SETTLED_VARIANCE * last:
                far |= ratios < 1 / _FAR_VARIANCE
            if not far.all():
                for i in np.flatnonzero(far).tolist():
                    self.symptoms.setdefault(updates[i].node_id, Symptom("statistics", float(ratios[i]), name))

            if self.collapse is None and new and name in new:
                now = float(wire.view_dense(new[name]).double().mean())
                if now > _FAR_VARIANCE * max(usual, last):
                    self.collapse = Symptom("statistics", now / last, name)

    def examine(self, report: RoundReport, validated: ValidatedReplies, *, uses_root: bool = False) -> None:
        """Complete the ``symptoms``, in O(m log m) for m replies. ``uses_root`` says that clean examples set the weights."""
        nodes = report.norms or report.kept
        self.fresh = [node for node in nodes if node not in report.staleness or node in report.overdue]
        defence = self.defence
        if defence.heard_root:
            self.fresh.append(ROOT)
        if defence.root_symptom is not None:
            self.symptoms[ROOT] = defence.root_symptom
        if statistics.median(defence.agreement.values() or [0]) >= AGREEING:  # so the model is not yet trained
            self.defence = replace(defence, new_sites=())
        of_updates = self._compare_updates(report, {**report.norms, **validated.norms, **validated.full_norms}, uses_root)
        last_to_first = reversed([*defence.silenced.items()])  # so that a layer's weights are named, and not its bias
        lone = {node: Symptom("lone array", array=name) for name, trainers in last_to_first for node in trainers}
        huge = {node: symptom for node, symptom in of_updates.items() if symptom.kind == "huge"}
        of_stages = {node: symptom for node, symptom in defence.symptoms.items() if report.norms.get(node)}
        for node in of_stages.keys() & of_updates.keys():
            of_stages[node] = of_stages[node]._replace(share=of_updates[node].share, detail=of_updates[node].detail)
        gravest = of_updates | of_stages | lone | self.symptoms | huge
        if len(nodes) == 2:  # neither has a majority
            gravest |= {node: symptom._replace(kind="pair") for node, symptom in gravest.items() if symptom.kind in FAR_OUT}
        self.symptoms = {node: gravest[node] for node in self.fresh if node in gravest}
        if not validated.accepted:  # if all diverge, the app is at fault
            return
        for rejection in report.rejected:
            if "NaN" in rejection.detail and rejection.node_id in validated.asked:
                self.symptoms[rejection.node_id] = Symptom("diverged")

    def _compare_updates(self, report: RoundReport, norm_of: Mapping[int, float], uses_root: bool) -> dict[int, Symptom]:
        """Return the symptoms in the updates' norms, directions and surviving shares, and move the ``peak``."""
        norms = {node: norm_of[node] for node in report.norms if norm_of[node] > 0}
        if not norms:
            return {}
        peers = _Peers(report, norms, self, uses_root=uses_root)
        median = _median(norms.values())
        if self.peak > 0:
            self.peak = max(_PEAK_DECAY * self.peak, min(median, _PEAK_GROWTH * self.peak))
        else:
            self.peak = median
        symptoms = {node: peers.gravest_symptom(node) for node in report.norms}
        return {node: symptom for node, symptom in symptoms.items() if symptom is not None}


class _Peers:
    """Compares each update of a round with the usual one. ``norms`` are those of the updates that are not zero."""

    def __init__(self, report: RoundReport, norms: Mapping[int, float], evidence: Evidence, *, uses_root: bool) -> None:
        self.report = report
        self.norms = norms
        self.peak = evidence.peak
        self.agreement = evidence.defence.agreement
        self.excused = evidence.defence.excused
        self.moves = evidence.moves or {}
        self.all_examples = sum(report.examples.get(node, 1) for node in report.norms)
        self.clips_large_nodes = evidence.defence.heard_root or not uses_root

        self.sizes = dict.fromkeys(norms, 1.0)
        usual_size = _median(report.examples[node] for node in report.norms if report.examples.get(node))
        if usual_size:
            self.sizes = {node: report.examples.get(node, 0) / usual_size for node in norms}

        self.usual_norm = _median(norms.values())
        self.lengths: dict[int, float] = {}
        if self.usual_norm > _BROKEN_MEDIAN * self.peak and min(norms.values()) < _NEAR_PEAK * self.peak:
            self.usual_norm = self.peak  # broken nodes can fill a small sample
        elif len(report.norms) > 2:
            self.lengths = self._relative_lengths()

        self.usual_share = _median(report.survived.get(node, 1) for node in report.norms)
        if uses_root and self.usual_share == 0:  # a root may exclude most nodes
            self.usual_share = 1.0
        self.usual_agreement = statistics.median(self.agreement.values() or [0])
        deviation = _median(abs(cosine - self.usual_agreement) for cosine in self.agreement.values())
        self.far_cosine = max(_FAR_COSINE, _FAR_DEVIATIONS * deviation)
        self.new_sites = evidence.defence.new_sites

    def _relative_lengths(self) -> dict[int, float]:
        """Return the lengths of the fresh updates. A stale one is longer for no fault of its own."""
        # An honest norm grows about as the root of the node's size, and at most in proportion.
        lengths = {node: norm / math.sqrt(max(self.sizes[node], 1)) for node, norm in self.norms.items()}
        usual = _median(lengths.values())
        if usual == 0:
            return {}
        return {node: length / usual for node, length in lengths.items() if not self.report.staleness.get(node)}

    def gravest_symptom(self, node: int) -> Symptom | None:
        """Return the first symptom that a node's update shows, if any."""
        if node not in self.norms:
            return Symptom("unchanged")
        ratio = self.norms[node] / self.usual_norm
        is_held_back = self._is_held_back(node, ratio)
        symptom = self._symptom(node, ratio, is_held_back=is_held_back)
        if symptom is None or not is_held_back:
            return symptom
        verdict = self.report.filtered.get(node)
        stage = "the defence" if verdict is None else verdict.filter
        share = self._share_of_fedavg(node)
        return symptom._replace(share=share, detail=stage) if share <= 1 else symptom

    def _share_of_fedavg(self, node: int) -> float:
        """Return the coefficient of a node's update in the mean, over the node's share of the reported examples."""
        move = self.moves.get(node)
        examples = self.report.examples.get(node, 1)
        if move is None or not examples:
            return self.report.survived.get(node, 0.0)
        return move.pull / move.norm * self.all_examples / examples

    def _symptom(self, node: int, ratio: float, *, is_held_back: bool) -> Symptom | None:
        size = self.sizes[node]
        is_long = self.lengths.get(node, 0) > _LONG_LENGTH and ratio > _ORDINARY_NORM * max(size, 1)
        is_aligned = self.agreement.get(node, 0) > max(_ALIGNED_COSINE, _ALIGNED_SHARE * self.usual_agreement)

        if ratio > HUGE_NORM * max(size, 1) and self.norms[node] > _NEAR_PEAK * self.peak and node not in self.new_sites:
            return Symptom("huge", ratio)
        if self._is_opposed(node):
            return Symptom("opposed", ratio)
        if is_long and is_held_back and is_aligned and ratio < _MOST_ALIGNED_NORM:
            return Symptom("aligned", ratio)
        if is_long:
            return Symptom("long", ratio)
        if is_held_back:
            return Symptom("held back", ratio)
        if size > _HUGE_SIZE and ratio < _LARGE_NODES_NORM:
            return Symptom("size", size)
        if ratio < _SHORT_NORM * min(size, 1):
            return Symptom("short", ratio)
        return None

    def _is_opposed(self, node: int) -> bool:
        usual = self.usual_agreement
        agreement = self.agreement.get(node, usual)
        disagrees = usual > _LEAST_CONSENSUS and agreement < _OPPOSED_SHARE * usual
        if not disagrees:
            return False
        length = self.lengths.get(node, 0)
        if length > _RAISED_LENGTH:
            return True
        # Wrong labels show in the direction before they show in the norm. Small nodes are noisy, and few give no spread.
        stands_apart = agreement < -usual or usual - agreement > self.far_cosine
        is_telling = length > _TELLING_LENGTH and self.sizes[node] > _SMALL_SIZE
        return stands_apart and is_telling and len(self.report.norms) >= _FEWEST_FOR_SPREAD

    def _is_held_back(self, node: int, ratio: float) -> bool:
        share = self.report.survived.get(node, 1)
        size_explains = self.sizes[node] >= _LARGE_SIZE and ratio <= _ORDINARY_NORM * self.sizes[node]
        if share != 0 and size_explains and self.clips_large_nodes:
            return False  # large nodes are clipped for no fault of their own
        if node in self.excused:
            return False
        if ratio > _ORDINARY_NORM:
            return share < _HELD_SHARE * self.usual_share
        verdict = self.report.filtered.get(node)
        if verdict is not None and verdict.filter == "norm":
            return False  # that filter drops the longest updates, however ordinary
        return share < _HELD_ORDINARY_SHARE * self.usual_share


def _may_be_variance(name: str, array: Tensor) -> bool:
    """Whether an uncompressed array may be a running variance. In Flower's old API, arrays only have numbers."""
    named = "var" in name or (name.isdecimal() and array.ndim == 1)
    return named and array.is_floating_point() and array.numel() > 0 and bool(array.double().min() > 0)


def _mean_entries(before: Tensor, sent: Sequence[Tensor]) -> list[float]:
    """Return the mean entry of the model's array, and then of each node's. An array of another shape counts as unchanged."""
    rows = [row if row.shape == before.shape else before for row in sent]
    entries = torch.stack([before, *rows]).double().numpy().reshape(len(rows) + 1, -1)
    return list(entries.mean(axis=1).tolist())


def _median(values: Iterable[float]) -> float:
    """Return the lower median, or 0 of no values."""
    ordered = sorted(values) or [0.0]
    return ordered[(len(ordered) - 1) // 2]


_HEAVY = 1 / 4
"""A direction takes decoding, so a node's is first sketched when it has more than this share of the step."""

_SKETCHED = 1024
"""A sketch has so many numbers, which give a cosine to about 0.03."""


def measure_moves(
    round_: Round, norms: Mapping[int, float], weights: Sequence[float], followed: Container[int]
) -> dict[int, Move]:
    """Return the moves by node id, with sketches for the heavy and the ``followed`` nodes. A dropped update has none."""
    inflations = zip(round_.nodes, round_.inflations.tolist(), strict=True)
    norms = {node: norms.get(node, 0.0) / inflation for node, inflation in inflations}
    pulls = {node: weight * norms[node] for node, weight in zip(round_.nodes, weights, strict=True)}
    pulls = {node: pull for node, pull in pulls.items() if 0 < pull < math.inf}
    heavy_pull = _HEAVY * sum(pulls.values())
    sketched = [node for node, pull in pulls.items() if pull > heavy_pull or node in followed]
    sketches = _sketch_directions(round_, sketched) if sketched else {}
    return {node: Move(norms[node], pull, sketches.get(node, ())) for node, pull in pulls.items()}


@np.errstate(all="ignore")  # an update that overflows as it is decoded gets zeros
def _sketch_directions(round_: Round, nodes: Sequence[int]) -> dict[int, tuple[int, ...]]:
    """Return count sketches of some nodes' directions, in int8. All rounds sample and sketch a model's coordinates alike.

    Folded coordinates change their meaning, so a run below one bit reads only the arrays that never fold.
    """
    layout = round_.layout
    arrays = len(layout.shapes)
    payloads = {update.node_id: update.payloads for update in round_.updates}
    updates = PackedUpdates(layout, round_.spans, [payloads[node] for node in nodes], np.ones((len(nodes), arrays)))
    never_folds = np.array([round_.packing.folds == 1 or not can_fold(shape) for shape in layout.shapes])
    if not never_folds.any():
        return {}
    strata = draw_blocks(round_.folding.folded_shapes, never_folds, MAX_BLOCK, generator(0, "directions"), 1)
    scales = [math.sqrt(stratum.weight) for stratum in strata for _ in stratum.ranges]
    rows = np.hstack([scale * values for scale, values in zip(scales, updates.decoded(strata), strict=True)])
    sketch = CountSketch(rows.shape[1], _SKETCHED, 0)
    sketches = np.array([sketch(row) for row in rows])
    levels = np.nan_to_num(127 * sketches / np.abs(sketches).max(axis=1, keepdims=True)).round().astype(np.int8)
    return {node: tuple(row.tolist()) for node, row in zip(nodes, levels, strict=True)}
