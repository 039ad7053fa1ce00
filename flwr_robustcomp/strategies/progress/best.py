"""The models that a run keeps: the best by a metric, and the last good one before an alarm."""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from flwr.app import Array, ArrayRecord
from flwr.serverapp.strategy import Result
from pydantic import Field

from flwr_robustcomp._internal.metric_names import numbers_in
from flwr_robustcomp.errors import printable
from flwr_robustcomp.strategies.progress.curves import State
from flwr_robustcomp.wire.flower import LOG

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.replies.evaluation import Evaluation


_POOL_SAMPLES = 3
_POOL_REPLIES = 25
"""The pool holds the latest samples, at least so many and with so many replies, so that no single one decides its median."""


class BestModel(State):
    """The best model so far (``arrays``), its ``round_``, and its ``value`` of the ``metric``. ``sign`` is -1 for a loss.

    The server's evaluation decides once it has returned any metric. Until then the nodes vote. Each is compared only with its
    own earlier values, because liars could move a median of unequal nodes up in one round, and down ever after.

    Samples that hardly overlap can only compare medians, and one may be full of liars or of easy sites. So a median counts only
    as far as the pool of the latest samples confirms it. The first models are confirmed by the samples that follow them.
    """

    metric: str
    sign: int
    arrays: ArrayRecord | None = Field(default=None, exclude=True, repr=False)
    round_: int | None = None
    value: float = math.nan
    by_server: bool = False
    judged_round: int = 0  # the last one with a value
    gain_round: int = 0
    at_best: dict[int, float] = Field(default={}, repr=False)  # each node's score of the best model: its value times the sign
    records: dict[int, float] = Field(default={}, repr=False)  # its highest score of any
    pool: list[dict[int, float]] = Field(default=[], repr=False)  # the scores of the latest samples
    confirmed: float = math.inf  # the pool's median for the best model
    provisional: bool = False  # whether that pool is still filling
    fault: str | None = Field(default=None, exclude=True)  # why the policy's metric is refused

    @property
    def idle_rounds(self) -> int:
        """The rounds without a gain, up to the last one that was judged."""
        return self.judged_round - self.gain_round

    def hear_server(self, round_: int, metrics: Mapping[str, Any], arrays: ArrayRecord) -> None:
        """Judge a round's model by the server's evaluation."""
        numbers = numbers_in(metrics)
        if self.metric not in numbers:
            if not self.by_server:
                self._refuse("evaluate_fn", numbers)
            return
        if not self.by_server:
            self.by_server = True
            self.arrays = self.round_ = self.fault = None
        self.judged_round = round_
        value = numbers[self.metric]
        if math.isfinite(value) and (self.round_ is None or self.sign * value > self.sign * self.value):
            self._keep(round_, value, arrays)

    def hear_nodes(
        self, round_: int, replies: Sequence[Evaluation], attackers: int, arrays: ArrayRecord, *, alone: bool
    ) -> None:
        """Judge a round's model by the nodes, of which ``attackers`` may lie. They are ``alone`` without an ``evaluate_fn``."""
        if self.by_server or len(replies) <= attackers:
            return
        names = Counter(name for reply in replies for name in (*numbers_in(reply.metrics), *reply.dropped))
        if names[self.metric] <= attackers:
            if alone and not self.records and len(replies) > 2 * attackers:
                self._refuse("the nodes' evaluation", [name for name, count in names.items() if count > attackers])
            return
        scores = {reply.node_id: self._score(reply) for reply in replies}
        median = statistics.median_low([*scores.values(), *[-math.inf] * (2 * attackers + 1 - len(scores))])
        pooled = self._add_to_pool(scores)
        if self.provisional:
            self._confirm(pooled)
        self.judged_round = round_
        if self._may_gain(scores, attackers):
            self.gain_round = round_
        if math.isfinite(median) and self._beats_best(scores, median, pooled, attackers):
            self._keep(round_, self.sign * median, arrays)
            self.at_best = scores
            self._confirm(pooled)
        self.records |= {node: max(score, self.records.get(node, -math.inf)) for node, score in scores.items()}

    def _score(self, reply: Evaluation) -> float:
        """Return a node's score. A missing one is the worst: a ruined model gives NaN, which screening removes."""
        value = numbers_in(reply.metrics).get(self.metric)
        return -math.inf if value is None else self.sign * value

    def _add_to_pool(self, scores: dict[int, float]) -> float:
        """Add a sample to the pool; return the median of its nodes' latest scores."""
        self.pool.append(scores)
        while _is_full(self.pool[1:]):
            del self.pool[0]
        latest = {node: score for sample in self.pool for node, score in sample.items()}
        return statistics.median_low(latest.values())

    def _confirm(self, pooled: float) -> None:
        self.confirmed = pooled
        self.provisional = not _is_full(self.pool)

    def _may_gain(self, scores: Mapping[int, float], attackers: int) -> bool:
        """Whether an honest node beats its own record, or too few nodes have a record to tell."""
        gains = [score > self.records[node] for node, score in scores.items() if node in self.records]
        return sum(gains) > attackers or 2 * len(gains) <= len(scores)

    def _beats_best(self, scores: Mapping[int, float], median: float, pooled: float, attackers: int) -> bool:
        """Whether more nodes gain than lose, with an honest one among them. Samples that hardly overlap compare medians."""
        if self.round_ is None:
            return True
        overlap = len(scores.keys() & self.at_best.keys())
        if overlap <= max(attackers, len(scores) / 2):
            best_median = self.sign * self.value
            return (min(median, pooled), median) > (min(best_median, self.confirmed), best_median)
        earlier = self.at_best
        if overlap <= 2 * attackers:  # liars could block every vote, so the other nodes vote too, by their records
            earlier = self.records | self.at_best
        pairs = [(score, earlier[node]) for node, score in scores.items() if node in earlier]
        gains = sum(now > before for now, before in pairs)
        losses = sum(now < before for now, before in pairs)
        return gains > max(losses, attackers)

    def _keep(self, round_: int, value: float, arrays: ArrayRecord) -> None:
        self.arrays = ArrayRecord(dict(arrays))  # the app may refill or empty its record
        self.value = value
        self.round_ = self.gain_round = round_

    def _refuse(self, source: str, names: Iterable[str]) -> None:
        known = printable(", ".join(sorted(names)), 400) or "it has no number"
        self.fault = f"policy.keep_best must be a metric of {source} ({known}), got {self.metric!r}"


def _is_full(pool: Sequence[Mapping[int, float]]) -> bool:
    return len(pool) >= _POOL_SAMPLES and sum(map(len, pool)) >= _POOL_REPLIES


class _Model(NamedTuple):
    round_: int
    arrays: dict[str, Array]


class GoodModel:
    """Holds the latest model that is known to be good, and gives it to the result of a run that has had an alarm.

    It copies no bytes, and in a sound run the model is the one that the round starts from anyway.
    """

    def __init__(self) -> None:
        self._good: _Model | None = None
        self._candidate: _Model | None = None  # until the nodes' evaluations have caught up with it
        self._alarm_round: int | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave the models out of a pickle."""
        return GoodModel, ()

    def note_alarm(self, server_round: int) -> None:
        """Note that a round's model is in doubt."""
        self._alarm_round = server_round
        self._candidate = None

    @property
    def _is_in_doubt(self) -> bool:
        return self._alarm_round is not None and (self._good is None or self._good.round_ < self._alarm_round)

    def offer(self, round_: int, model: ArrayRecord, good_round: int, *, evaluated: bool, lags: bool = False) -> None:
        """Keep a round's model if it is not after the last ``good_round``. After an alarm, only ``evaluated`` rounds count.

        If the good round ``lags``, as under samples of nodes, one model waits for it.
        """
        if self._is_in_doubt and not evaluated:
            return
        if round_ <= good_round:
            self._candidate = _Model(round_, dict(model.items()))
        if self._candidate is not None and self._candidate.round_ <= good_round:
            self._good = self._candidate
            self._candidate = None
        if lags and self._candidate is None and round_ > good_round:
            self._candidate = _Model(round_, dict(model.items()))

    def conclude(self, result: object) -> None:
        """After an alarm, add ``good_arrays`` and ``good_round`` to a `Result`. Its ``arrays`` stay as they are."""
        if self._alarm_round is None or self._good is None or not isinstance(result, Result) or hasattr(result, "good_round"):
            return
        vars(result).update(good_arrays=ArrayRecord(self._good.arrays), good_round=self._good.round_)
        if self._is_in_doubt:
            LOG.info("The model of round %d, from before the alarm, is in the result as good_arrays", self._good.round_)
