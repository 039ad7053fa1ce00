"""The symptoms that one round shows of its nodes. `Findings` follows them over the rounds.

The thresholds are tuned on benchmarks/accuracy/findings.py.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import torch
from flwr.app import ArrayRecord
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.strategies.replies.common import Update
from flwr_robustcomp.strategies.replies.screening import Screened
from flwr_robustcomp.strategies.report import RoundReport

__all__ = ["FAR_OUT", "Evidence", "Symptom"]

FAR_OUT = ("huge", "statistics")
"""The symptoms of which one reply can ruin the model."""

_FAR = 30.0
"""A running variance is far from another by this factor. Non-IID labels give about 2, and inputs of k times the scale k^2."""


class Symptom(NamedTuple):
    """An anomaly of one reply: its kind, the measured value over the usual one, and the array that it is in."""

    kind: str
    ratio: float = 0.0
    array: str = ""


@dataclass
class Evidence:
    """A round's measurements beyond its report. The defence and the server fill them in, and `examine` completes them."""

    peak: float = 0.0  # the largest median norm so far, slowly fading; 0 before the first
    agreement: Mapping[int, float] = field(default_factory=dict)  # `Vectors.agreement`, if a filter tracks it
    private: bool = False  # whether the run is differentially private
    silenced: Mapping[str, Sequence[int]] = field(default_factory=dict)  # unchanged arrays, and who trained them
    symptoms: dict[int, Symptom] = field(default_factory=dict)  # each node's gravest
    fresh: Sequence[int] = ()  # the nodes with a new reply, so that a stand-in is judged once
    collapse: Symptom | None = None  # of the new model's statistics

    @np.errstate(all="ignore")  # a ratio of hostile values may be infinite or undefined
    def compare_variances(self, updates: Sequence[Update], model: Mapping[str, Tensor], new: ArrayRecord | None) -> None:
        """Compare the nodes' running variances with each other, and the ``new`` model's with theirs and the last model's."""
        sent = [update.buffers | update.exact for update in updates]
        for name in filter(set().union(*sent).__contains__, model):
            if not _may_be_variance(name, before := model[name]):
                continue
            rows = [row if (row := arrays.get(name, before)).shape == before.shape else before for arrays in sent]
            entries = torch.stack([before, *rows]).double().numpy().reshape(len(rows) + 1, -1)
            last, *means = entries.mean(axis=1).tolist()
            if not entries[0].min() > 0 or max(last, *means) <= _FAR * min(last, *means):
                continue
            median = statistics.median_low(means)
            usual = last if self.peak and median > _FAR * last else median  # broken nodes can fill a small sample
            ratios, settled = np.array(means) / usual, median > 0.95 * last  # until then, more steps give a lower variance
            far = (ratios > _FAR) | (settled & (ratios < 1 / _FAR))
            for i in () if far.all() else far.nonzero()[0]:
                self.symptoms.setdefault(updates[i].node_id, Symptom("statistics", float(ratios[i]), name))
            now = float(wire.view_dense(new[name]).double().mean()) if new and name in new else last
            if self.collapse is None and now > _FAR * max(usual, last):
                self.collapse = Symptom("statistics", now / last, name)

    def examine(self, report: RoundReport, screened: Screened, *, learns: bool = False) -> None:
        """Complete the ``symptoms``, in O(m log m) for m replies. ``learns`` says that clean examples set the weights."""
        nodes = report.norms or report.kept
        self.fresh = [node for node in nodes if node not in report.staleness or node in report.overdue]
        of_updates = self._compare_updates(report, {**report.norms, **screened.norms, **screened.full_norms}, learns)
        lone = {node: Symptom("lone array", array=name) for name, trainers in self.silenced.items() for node in trainers}
        huge = {node: symptom for node, symptom in of_updates.items() if symptom.kind == "huge"}
        gravest = of_updates | lone | self.symptoms | huge
        if len(nodes) == 2:  # neither has a majority
            gravest |= {node: symptom._replace(kind="pair") for node, symptom in gravest.items() if symptom.kind in FAR_OUT}
        self.symptoms = {node: gravest[node] for node in self.fresh if node in gravest}
        for rejection in report.rejected if screened.accepted else ():  # if all diverge, the app is at fault
            if "NaN" in rejection.detail and rejection.node_id in screened.asked:
                self.symptoms[rejection.node_id] = Symptom("diverged")

    @np.errstate(all="ignore")
    def _compare_updates(self, report: RoundReport, norm_of: Mapping[int, float], learns: bool) -> dict[int, Symptom]:
        """Return the symptoms in the updates' norms, directions and surviving shares, and move the ``peak``."""
        nodes = list(report.norms)

        def column(values: Mapping[int, float], default: float) -> Matrix:
            return np.array([values.get(node, default) for node in nodes], float)

        norms, sizes, shares = column(norm_of, 0), column(report.examples, 0), column(report.survived, 1)
        if not (moving := norms > 0).any():
            return {}
        usual, peak = _median(norms[moving]), self.peak
        self.peak = max(0.99 * peak, min(usual, 2 * peak or usual))
        outvoted = usual > 100 * peak > 20 * norms[moving].min()  # broken nodes can fill a small sample
        ratios = norms / (peak if outvoted else usual)
        sizes = sizes / _median(sizes[sizes > 0]) if sizes.any() else sizes + 1
        larger = np.maximum(sizes, 1)
        # An honest norm grows about as the root of the node's size, and at most in proportion. An older update is longer, too.
        lengths = ratios / np.sqrt(larger)
        lengths *= (column(report.staleness, 0) == 0) * (len(nodes) > 2 and not outvoted) / _median(lengths[moving])
        long = (lengths > 2) & (ratios > 1.2 * larger)
        agreement, typical = column(self.agreement, np.nan), statistics.median(self.agreement.values() or [0])
        # Wrong labels show in the direction before they show in the norm. Small nodes are noisy, and few give no spread.
        apart = (agreement < -typical) | (typical - agreement > max(0.25, 8 * _median(abs(agreement - typical))))
        apart &= (lengths > 0.7) & (sizes > 0.5) & (len(nodes) > 4)
        # A clipped node that is large lacks weight, which is no fault of its own. Clean examples can exclude a majority.
        held = (2 * shares < (_median(shares) or learns)) & ((shares == 0) | (sizes < 2))
        by_norm = column({node: verdict.filter == "norm" for node, verdict in report.filtered.items()}, 0) > 0
        held &= (ratios > 1.2) | ~by_norm  # that filter drops the longest updates, however ordinary they are
        tests = {  # the gravest first
            "huge": (ratios > 20 * larger) & (norms > 5 * peak),  # a node that converges last is not broken
            "unchanged": ~moving,
            "opposed": ((lengths > 1.5) | apart) & (agreement < typical / 2) & (typical > 0.05),
            "aligned": long & held & (ratios < 5) & (agreement > max(0.5, 0.8 * typical)),
            "long": long,
            "held back": held,
            "size": (sizes > 100) & (ratios < 2),
            "short": ratios < 0.02 * np.minimum(sizes, 1),
        }
        kinds, failed = list(tests), np.array([*tests.values()])  # (kinds, m)
        gravest = {i: kinds[failed[:, i].argmax()] for i in np.flatnonzero(failed.any(axis=0))}
        return {nodes[i]: Symptom(kind, float(sizes[i] if kind == "size" else ratios[i])) for i, kind in gravest.items()}


def _may_be_variance(name: str, array: Tensor) -> bool:
    """Whether an uncompressed array may be a running variance. In Flower's old API, arrays only have numbers."""
    named = "var" in name or (name.isdecimal() and array.ndim == 1)
    return named and array.is_floating_point() and array.numel() > 0


def _median(values: Matrix) -> float:
    return float(np.sort(values)[(len(values) - 1) // 2])
