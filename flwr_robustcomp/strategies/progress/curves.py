"""The curves of the server's and the nodes' metrics, which notice a collapse."""

from __future__ import annotations

import itertools
import math
import statistics
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from pydantic import BaseModel, ConfigDict, Field

from flwr_robustcomp._internal.metric_names import is_loss, numbers_in
from flwr_robustcomp.errors import printable

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.replies.evaluation import Evaluation, EvaluationSample


class State(BaseModel):
    """A model whose JSON keeps infinities."""

    model_config = ConfigDict(ser_json_inf_nan="constants", arbitrary_types_allowed=True)


_SCORE_LOSS = 0.1
"""The smallest fall of a score: 0.1, or this share of one above 1, such as a percentage."""

_SETTLING = 6
"""The noise is unknown at first. So after n values, a fall must be 1 + this / n times as deep, up to `_MOST_CAUTION` times."""
_MOST_CAUTION = 3

_FADING = 0.98
"""The factor by which the noise decays with each value."""


class Curve(State):
    """One metric over a run. Values are stored times ``sign``, which is -1 for a loss, so that higher is better.

    The ``name`` tells a negated loss from a score, whose falls are measured differently.

    Its *noise* is the largest recent rebound from a dip. A slide has no rebounds, so it cannot pass for noise.

    Examples
    --------
    >>> curve = Curve(sign=1)
    >>> [curve.add(round_, value) for round_, value in enumerate([0.1, 0.8, 0.9, 0.9, 0.82, 0.75, 0.6, 0.5])].index(True)
    6
    >>> curve.good_round
    3
    """

    sign: int
    name: str = ""
    count: int = 0
    first: float = 0.0
    best: float = 0.0
    latest: float = 0.0
    latest_round: int = -1
    noise: float = 0.0
    good_round: int = 0
    collapsed: bool = False

    @property
    def is_score(self) -> bool:
        """Whether the metric is neither a loss nor a negated one."""
        return self.sign > 0 and not is_loss(self.name)

    @property
    def verb(self) -> str:
        """What the metric did in a collapse."""
        return "fell" if self.sign > 0 else "rose"

    def add(self, round_: int, value: float) -> bool:
        """Note a round's value; return whether a collapse begins with it."""
        score = self.sign * value if math.isfinite(value) else -math.inf
        if round_ == self.latest_round or (not self.count and math.isinf(score)):
            return False
        if not self.count:
            self.first = self.best = self.latest = score
        self.count += 1
        if not self.collapsed:
            self.noise = max(_FADING * self.noise, min(score, self.best) - self.latest)
        self.latest = score
        self.latest_round = round_
        self.best = max(self.best, score)

        setback = self.best - score
        smallest = self._smallest_fall()
        if setback <= min(smallest / 10 + self.noise, smallest / 2):
            self.good_round = round_
        if self.collapsed:
            self.collapsed = setback > smallest
            return False
        self.collapsed = self.has_fallen()
        return self.collapsed

    def has_fallen(self, depth: float = 1) -> bool:
        """Whether the latest value is behind the best by more than the noise and ``depth`` times the margin."""
        caution = min(1 + _SETTLING / self.count, _MOST_CAUTION)
        return self.best - self.latest > depth * caution * self._smallest_fall() + self.noise

    def _smallest_fall(self) -> float:
        """For a loss, that is half of its best value, or half of the way back to its first, whichever is more."""
        if self.is_score:
            return _SCORE_LOSS * max(1.0, abs(self.best))
        best = -self.best
        first = -self.first
        halfway = math.sqrt(best * first) if best > 0 else (best + first) / 2  # a positive loss falls geometrically
        return max(abs(best) / 2, halfway - best)


def ends_collapsed(values: Iterable[float], sign: int, name: str = "") -> bool:
    """Whether a metric has collapsed, and not recovered by the last of its ``values``."""
    curve = Curve(sign=sign, name=name)
    for round_, value in enumerate(values):
        curve.add(round_, value)
    return curve.collapsed


Watched = Callable[[Collection[str]], Mapping[str, int]]
"""Chooses the metrics to watch among a reply's names, each with its sign."""

_FAILURES = 3
"""Honest nodes fail too, so it takes so many failed evaluations in a row for a node to count as fallen."""

_TIE_DEPTH = 2
"""Exactly half of the nodes must fall so many times as deep. Two honest non-IID sites often trade some of their accuracy."""

_EVIDENCE = math.log(1e6)
"""A conclusion from random samples may be wrong with a chance of one in a million."""

_CLEAR_SHARE = 0.8
"""The share of fallen nodes that the latest samples are tested for, against one half. If all have fallen, it takes 30."""


class _Node(State):
    """One node's curves, the rounds in which it was first and last asked, and its number of failures in a row."""

    first_round: int
    last_round: int = 0
    curves: dict[str, Curve] = Field(default_factory=dict)
    failures: int = 0
    abstains: bool = False

    def add(self, round_: int, reply: Evaluation, watched: Watched) -> None:
        """Follow a reply. A loss that is not finite has diverged, while a score such as precision is merely undefined."""
        values = numbers_in(reply.metrics) | dict.fromkeys(reply.dropped, math.nan)
        signs = watched(values)
        if not signs:
            return
        known = {(curve.name, curve.sign): curve for curve in self.curves.values()}
        self.curves = {name: known.get((name, sign)) or Curve(sign=sign, name=name) for name, sign in signs.items()}
        defined = [curve for name, curve in self.curves.items() if math.isfinite(values[name]) or not curve.is_score]
        for curve in defined:
            curve.add(round_, values[curve.name])
        self.failures = 0 if defined else self.failures + 1

    def forget_dips(self) -> None:
        """Let the next values be judged afresh, so that a rebound counts as the node's noise. An infinite one does not."""
        for curve in self.curves.values():
            if math.isfinite(curve.latest):
                curve.collapsed = False

    @property
    def good_round(self) -> int | None:
        """The last round in which all its metrics were near their best; None before it has reported any."""
        return min((curve.good_round for curve in self.curves.values() if curve.count), default=None)

    @property
    def falls(self) -> list[Curve]:
        """The collapsed curves. A score does not count while a loss is near its best: an early model may favour one site."""
        curves = self.curves.values()
        loss_is_good = any(not curve.is_score and curve.good_round == curve.latest_round for curve in curves)
        return [curve for curve in curves if curve.collapsed and not (curve.is_score and loss_is_good)]

    @property
    def symptoms(self) -> list[str]:
        """What has gone wrong at this node, in words; empty unless it has fallen."""
        if self.failures >= _FAILURES and self.good_round is not None:
            return ["the evaluation failed"]
        return [f"{printable(curve.name)} {curve.verb}" for curve in self.falls]


class NodeCurves(State):
    """The curves of each node's main metrics. The model has ``collapsed`` if those of most nodes have.

    A node is compared only with itself, because a median of unequal nodes changes with the sample, and liars could move it. Its
    latest evaluation stands until the next one, so the majority is one of all nodes and not of a sample.
    """

    nodes: dict[int, _Node] = Field(default_factory=dict, repr=False)  # the most recently asked come last
    witnesses: list[int] = Field(default_factory=list, repr=False)  # the nodes among which the collapse was seen
    repeats: int = 0  # the number of requests since a node was last asked for the first time
    good_round: int = 0

    @property
    def collapsed(self) -> bool:
        """Whether the model has collapsed, and not recovered."""
        return bool(self.witnesses)

    def add(self, round_: int, sample: EvaluationSample, connected: int, watched: Watched) -> str | None:
        """Note a round's evaluations by a sample of the ``connected`` nodes. If a collapse begins, return it in words."""
        self._note(round_, sample, watched)
        connected = max(connected, len(sample.asked))
        present = [*reversed(self.nodes)][:connected]  # the others have left, or have come back with a new id
        voters = [node for node in present if not self.nodes[node].abstains]
        fallen = {node for node in voters if self.nodes[node].symptoms}
        if self.collapsed:
            remaining = {*self.witnesses} & {*voters}
            if remaining and 2 * len(fallen & remaining) >= len(remaining):
                return None

        if self._is_majority(fallen, len(voters) + self._unasked(connected)):
            self.witnesses = voters
        else:
            self.witnesses = self._clear_samples(voters, fallen)
        good_rounds = [self.nodes[node].good_round for node in self.witnesses or voters]
        self.good_round = statistics.median_low([good for good in good_rounds if good is not None] or [0])
        return self._in_words(fallen) if self.collapsed else None

    def _note(self, round_: int, sample: EvaluationSample, watched: Watched) -> None:
        self.repeats = self.repeats + len(sample.asked) if sample.asked <= self.nodes.keys() else 0
        replies = {reply.node_id: reply for reply in sample.replies}
        for node_id in sorted(sample.asked):
            node = self.nodes.pop(node_id, None) or _Node(first_round=round_)
            self.nodes[node_id] = node
            node.last_round = round_
            node.abstains = node_id in sample.abstained
            if node_id in replies:
                if not self.collapsed:
                    node.forget_dips()
                node.add(round_, replies[node_id], watched)
            elif node_id in sample.failed:
                node.failures += 1

    def _is_majority(self, fallen: Collection[int], total: int) -> bool:
        """Whether more than half of the nodes have fallen, or half of them deeply, as when one of two sites ruins the model."""
        deeply = [node for node in fallen if any(curve.has_fallen(_TIE_DEPTH) for curve in self.nodes[node].falls)]
        return 2 * len(fallen) > total or 2 * len(deeply) >= total > 0

    def _clear_samples(self, voters: Sequence[int], fallen: set[int]) -> list[int]:
        """Return the nodes of the latest samples if so many have fallen that they are no minority of all; otherwise none.

        This spares a large federation the wait until half of it has been sampled again. It is Wald's sequential test, over
        whole samples because only those are random. A node's first evaluation cannot be a fall, and is left out.
        """
        returning = [node for node in voters if self.nodes[node].last_round > self.nodes[node].first_round]
        witnesses: list[int] = []
        evidence = 0.0
        for _, sample in itertools.groupby(returning, lambda node: self.nodes[node].last_round):
            for node in sample:
                witnesses.append(node)
                likelihood = _CLEAR_SHARE if node in fallen else 1 - _CLEAR_SHARE
                evidence += math.log(likelihood / 0.5)
            if evidence >= _EVIDENCE:
                return witnesses
        return []

    def _unasked(self, connected: int) -> int:
        """Return how many nodes have yet to evaluate; none if random samples would have met one, as the app skips them."""
        if not 0 < len(self.nodes) < connected or self.repeats * math.log(connected / len(self.nodes)) >= _EVIDENCE:
            return 0
        return connected - len(self.nodes)

    def _in_words(self, fallen: Collection[int]) -> str:
        """Return the two commonest symptoms, each with its number of nodes."""
        counts = Counter(symptom for node in self.witnesses if node in fallen for symptom in self.nodes[node].symptoms)
        return ", and ".join(f"{symptom} at {count} of {len(self.witnesses)} nodes" for symptom, count in counts.most_common(2))
