"""The symptoms that one round shows of its nodes. `Findings` follows them over the rounds.

The thresholds are tuned on benchmarks/accuracy/findings.py.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import torch
from flwr.app import ArrayRecord
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.errors import printable
from flwr_robustcomp.strategies.finding import ROOT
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
    detail: str = ""  # the error of a root that fails


@dataclass
class Evidence:
    """A round's measurements beyond its report. The defence and the server fill them in, and `examine` completes them."""

    peak: float = 0.0  # the largest median norm so far, slowly fading; 0 before the first
    agreement: Mapping[int, float] = field(default_factory=dict)  # each node's mean cosine with the majority, if known
    private: bool = False  # whether the run is differentially private
    silenced: Mapping[str, Sequence[int]] = field(default_factory=dict)  # unchanged arrays, and who trained them
    symptoms: dict[int, Symptom] = field(default_factory=dict)  # each node's gravest
    fresh: Sequence[int] = ()  # the nodes with a new reply, so that a stand-in is judged once
    collapse: Symptom | None = None  # of the new model's statistics
    sizes: Mapping[int, float] | None = None  # as counted, if stages have made the report's weights differ from them
    heard_root: bool = False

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

    def hear_root(self, cosines: Mapping[int, float], failure: str | None, *, opposed: bool) -> None:
        """Note the root's symptom, if any. The nodes that it has excluded are judged by their ``cosines`` with it."""
        self.heard_root = True
        if self.agreement:
            self.agreement = {**cosines, **self.agreement}
        if failure is not None:
            self.symptoms[ROOT] = Symptom("root fails", detail=printable(failure, 400))
        elif opposed:
            self.symptoms[ROOT] = Symptom("root opposed")

    def examine(self, report: RoundReport, screened: Screened, *, learns: bool = False) -> None:
        """Complete the ``symptoms``, in O(m log m) for m replies. ``learns`` says that clean examples set the weights."""
        nodes = report.norms or report.kept
        self.fresh = [node for node in nodes if node not in report.staleness or node in report.overdue]
        self.fresh += [ROOT] if self.heard_root else []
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

    def _compare_updates(self, report: RoundReport, norm_of: Mapping[int, float], learns: bool) -> dict[int, Symptom]:
        """Return the symptoms in the updates' norms, directions and surviving shares, and move the ``peak``."""
        if not (moving := {node: norm for node in report.norms if (norm := norm_of[node]) > 0}):
            return {}
        m, usual, peak = len(report.norms), _median(moving.values()), self.peak
        self.peak = max(0.99 * peak, min(usual, 2 * peak or usual))
        outvoted = usual > 100 * peak > 20 * min(moving.values())  # broken nodes can fill a small sample
        usual_size = _median(filter(None, map(report.examples.get, report.norms)))
        sizes = {node: report.examples.get(node, 0) / usual_size if usual_size else 1.0 for node in moving}
        # An honest norm grows about as the root of the node's size, and at most in proportion.
        lengths = {node: norm / math.sqrt(max(sizes[node], 1)) for node, norm in moving.items()}
        usual_length = _median(lengths.values()) if m > 2 and not outvoted else 0
        usual_share = _median(report.survived.get(node, 1) for node in report.norms) or learns  # a root may exclude most
        typical = statistics.median(self.agreement.values() or [0])
        far = max(0.25, 8 * _median(abs(cosine - typical) for cosine in self.agreement.values()))

        def gravest(node: int, norm: float) -> Symptom | None:
            ratio, size, share = norm / (peak if outvoted else usual), sizes[node], report.survived.get(node, 1)
            length = lengths[node] / usual_length if usual_length and not report.staleness.get(node) else 0  # older is longer
            long, agreement = length > 2 and ratio > 1.2 * max(size, 1), self.agreement.get(node, math.nan)
            # Wrong labels show in the direction before they show in the norm. Small nodes are noisy, and few give no spread.
            apart = (agreement < -typical or typical - agreement > far) and length > 0.7 and size > 0.5 and m > 4
            # Large nodes are clipped for no fault of their own.
            held = 2 * share < usual_share and (share == 0 or size < 2 or (learns and not self.heard_root))
            if held and ratio <= 1.2 and node in report.filtered:  # that filter drops the longest updates, however ordinary
                held = report.filtered[node].filter != "norm"
            if held and ratio <= 1.2:  # by chance, the reputation halves an ordinary update's weight for a few rounds
                held = 4 * share < usual_share
            tests = {  # the gravest first
                "huge": ratio > 20 * max(size, 1) and norm > 5 * peak,  # a node that converges last is not broken
                "opposed": (length > 1.5 or apart) and agreement < typical / 2 and typical > 0.05,
                "aligned": long and held and ratio < 5 and agreement > max(0.5, 0.8 * typical),
                "long": long,
                "held back": held,
                "size": size > 100 and ratio < 2,
                "short": ratio < 0.02 * min(size, 1),
            }
            kind = next(filter(tests.get, tests), None)
            return None if kind is None else Symptom(kind, size if kind == "size" else ratio)

        found = {node: gravest(node, moving[node]) if node in moving else Symptom("unchanged") for node in report.norms}
        return {node: symptom for node, symptom in found.items() if symptom}


def _may_be_variance(name: str, array: Tensor) -> bool:
    """Whether an uncompressed array may be a running variance. In Flower's old API, arrays only have numbers."""
    named = "var" in name or (name.isdecimal() and array.ndim == 1)
    return named and array.is_floating_point() and array.numel() > 0


def _median(values: Iterable[float]) -> float:
    """Return the lower median, or 0 of no values."""
    ordered = sorted(values) or [0.0]
    return ordered[(len(ordered) - 1) // 2]
