"""The symptoms that one round shows of its nodes. `Findings` follows them over the rounds."""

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

__all__ = ["Evidence", "Symptom"]

_FAR = 30.0
"""A running variance is far from another by this factor. Non-IID labels give about 2, and inputs of k times the scale k^2."""


class Symptom(NamedTuple):
    """An anomaly of one reply: its kind, the measured value over the usual one, and the array that it is in."""

    kind: str
    ratio: float = 0.0
    array: str = ""


@dataclass
class Evidence:
    """A round's measurements beyond its report. The server and the defence fill them in as they pass."""

    peak: float = 0.0  # the largest median norm so far, slowly fading; 0 before the first
    agreement: Mapping[int, float] = field(default_factory=dict)  # `Vectors.agreement`, if a filter tracks it
    silenced: Mapping[str, Sequence[int]] = field(default_factory=dict)  # unchanged arrays, and who trained them
    symptoms: dict[int, Symptom] = field(default_factory=dict)  # each node's gravest
    fresh: Sequence[int] = ()  # the nodes with a new reply, so that a stand-in is judged once
    collapse: Symptom | None = None  # of the new model's statistics

    @np.errstate(all="ignore")  # a ratio of hostile values may be infinite or undefined
    def compare_variances(self, updates: Sequence[Update], model: Mapping[str, Tensor], new: ArrayRecord | None) -> None:
        """Compare the nodes' running variances with each other, and the ``new`` model's with theirs and the last model's."""
        sent = [update.buffers | update.exact for update in updates]
        for name in filter(set().union(*sent).__contains__, model):
            if not ("var" in name or (name.isdecimal() and model[name].ndim == 1)):
                continue
            if not (before := model[name]).is_floating_point() or not before.numel() or not before.min() > 0:
                continue
            after = wire.view_dense(new[name]) if new and name in new and tuple(new[name].shape) == before.shape else before
            rows = [arrays[name] if name in arrays and arrays[name].shape == before.shape else before for arrays in sent]
            levels = torch.stack([before, after, *rows]).double().numpy().reshape(len(rows) + 2, -1).mean(axis=1)
            median = _median(levels[2:])
            usual = levels[0] if self.peak and median > _FAR * levels[0] else median  # broken nodes can fill a small sample
            ratios, settled = levels[2:] / usual, median > 0.95 * levels[0]  # until then, more steps give a lower variance
            far = (ratios > _FAR) | (settled & (ratios < 1 / _FAR))
            for i in () if far.all() else far.nonzero()[0]:
                self.symptoms.setdefault(updates[i].node_id, Symptom("statistics", float(ratios[i]), name))
            if self.collapse is None and levels[1] > _FAR * max(usual, levels[0]):
                self.collapse = Symptom("statistics", float(levels[1] / levels[0]), name)

    def examine(self, report: RoundReport, screened: Screened, *, learns: bool = False) -> None:
        """Complete the ``symptoms``, in O(m log m) for m replies. ``learns`` says that clean examples set the weights."""
        nodes = report.norms or report.kept
        self.fresh = [node for node in nodes if node not in report.staleness or node in report.overdue]
        if report.norms:
            self._compare_updates(report, {**report.norms, **screened.norms, **screened.full_norms}, learns)
        self.symptoms = {node: self.symptoms[node] for node in self.fresh if node in self.symptoms}
        for rejection in report.rejected if screened.accepted else ():
            if "NaN" in rejection.detail and rejection.node_id in screened.asked:
                self.symptoms[rejection.node_id] = Symptom("diverged")

    @np.errstate(all="ignore")
    def _compare_updates(self, report: RoundReport, norm_of: Mapping[int, float], learns: bool) -> None:
        """Judge norms, directions and surviving shares. The constants are tuned on benchmarks/accuracy/findings.py."""
        nodes, examples, survived = list(report.norms), report.examples, report.survived
        rows = [
            (norm_of[n], examples.get(n, 0), survived.get(n, 1), self.agreement.get(n, np.nan), n not in report.staleness)
            for n in nodes
        ]
        norms, sizes, shares, agreement, timely = np.array(rows, float).T
        if not (moving := norms > 0).any():
            return
        usual, peak = _median(norms[moving]), self.peak
        self.peak = max(0.99 * peak, min(usual, 2 * peak or usual))
        if outvoted := usual > 100 * peak > 20 * norms[moving].min():  # broken nodes can fill a small sample
            usual = peak
        sizes = sizes / _median(sizes[sizes > 0]) if sizes.any() else sizes + 1
        ratios, larger = norms / usual, np.maximum(sizes, 1)
        # An honest norm grows about as the root of the node's size, and at most in proportion. An older update is longer, too.
        lengths = ratios / np.sqrt(larger)
        lengths *= timely * (len(nodes) > 2 and not outvoted) / _median(lengths[moving])
        typical, long = statistics.median(self.agreement.values() or [0]), (lengths > 2) & (ratios > 1.2 * larger)
        # A clipped node that is large lacks weight, which is no fault of its own. Clean examples can exclude a majority.
        held = (2 * shares < (_median(shares) or learns)) & ((shares == 0) | (sizes < 2))
        tests = {  # the gravest first
            "huge": (ratios > 20 * larger) & (norms > 5 * peak),
            "unchanged": ~moving,
            "opposed": (lengths > 1.5) & (agreement < typical / 2) & (typical > 0.05),
            "aligned": long & held & (ratios < 5) & (agreement > max(0.5, 0.8 * typical)),
            "long": long,
            "size": (sizes > 100) & (ratios < 2),
            "held back": held,
            "short": ratios < 0.02 * np.minimum(sizes, 1),
        }
        kinds, failed = list(tests), np.array([*tests.values()])
        for i in failed.any(axis=0).nonzero()[0]:
            if (kind := kinds[failed[:, i].argmax()]) == "huge" or nodes[i] not in self.symptoms:
                self.symptoms[nodes[i]] = Symptom(kind, float(sizes[i] if kind == "size" else ratios[i]))
        for name, trainers in self.silenced.items():
            for node in trainers:
                if node not in self.symptoms or self.symptoms[node].kind in ("held back", "long", "aligned", "opposed"):
                    self.symptoms[node] = Symptom("lone array", array=name)


def _median(values: Matrix) -> float:
    return float(np.sort(values)[(len(values) - 1) // 2])
