"""The alarm works where only the nodes evaluate, and a minority can neither raise nor silence it."""

import math

import numpy as np
import pytest
from flwr.app import Error, Message, MetricRecord, RecordDict

from flwr_robustcomp import Policy
from flwr_robustcomp.strategies.progress.tracker import Progress, ProgressState
from flwr_robustcomp.strategies.replies.evaluation import Evaluation, EvaluationReceiver, EvaluationSample
from flwr_robustcomp.strategies.state import from_records, to_records
from tests.support.effort import effort

LAST_GOOD = 15
FAILS, ABSTAINS, SILENT = "fails", "abstains", "silent"
DIVERGED = {"loss": math.nan}


def sample_of(answers):
    """Return the sample in which each node gives its answer: metrics, or one of the three words above."""
    replies = []
    for node, answer in answers.items():
        if isinstance(answer, dict):
            finite = {name: value for name, value in answer.items() if math.isfinite(value)}
            replies.append(Evaluation(node, None, finite, tuple(answer.keys() - finite.keys())))
    abstained, failed = (frozenset(node for node in answers if answers[node] == word) for word in (ABSTAINS, FAILS))
    return EvaluationSample(frozenset(answers), replies, abstained, failed)


def alarms_of(answer, nodes, rounds=25, choose=None, progress=None):
    """Return the round and the last good round of each alarm."""
    progress, alarms = progress or Progress(Policy()), []
    for round_ in range(1, rounds + 1):
        asked = range(nodes) if choose is None else map(int, choose(round_))
        alarm = progress.watch_nodes(round_, sample_of({node: answer(node, round_) for node in asked}), nodes)
        if alarm:
            alarms.append((round_, alarm[1]))
    return alarms


def metrics_at(accuracy):
    return {"accuracy": accuracy, "loss": -math.log(accuracy)}


def learning(node, round_):
    """The sites are unequal: they end between 0.5 and 0.95."""
    return metrics_at((0.5 + 0.45 * (0.618 * node % 1)) * (1 - 0.7**round_))


def ruined_by(ruin, spared=()):
    return lambda node, round_: learning(node, round_) if round_ <= LAST_GOOD or node in spared else ruin


@pytest.mark.parametrize("seed", range(effort(30, 2000)))
def test_a_minority_can_neither_raise_nor_silence_the_alarm(seed):
    rng = np.random.default_rng(seed)
    nodes = int(rng.integers(3, 13))
    size = int(rng.choice([nodes, rng.integers(2, nodes + 1)]))
    liars = rng.permutation(nodes)[: (nodes - 1) // 2].tolist()
    lies = [metrics_at(1e-9), DIVERGED, FAILS, ABSTAINS, SILENT, metrics_at(1.0), {"auc": 1e300}, {"mse": -1e300}]
    onset, plan = rng.integers(2, 8), rng.integers(3)
    ruin = [metrics_at(0.05), DIVERGED, FAILS][seed % 3]
    rounds = LAST_GOOD + 4 * nodes

    def choose(round_):
        """The liars fill the first samples, and then all nodes take turns."""
        return liars if size < nodes and round_ <= 2 else (round_ * size + np.arange(size)) % nodes

    def lie(round_):
        if plan == 0:
            return lies[rng.integers(len(lies))]
        return metrics_at(1.0) if round_ < onset or plan == 1 else lies[seed // 3 % 3]

    def among_liars(honest):
        return lambda node, round_: lie(round_) if node in liars else honest(node, round_)

    assert alarms_of(among_liars(learning), nodes, rounds, choose) == []
    progress = Progress(Policy())
    (round_, good), *_ = alarms_of(among_liars(ruined_by(ruin)), nodes, rounds, choose, progress)
    assert LAST_GOOD - math.ceil(nodes / size) <= good <= LAST_GOOD < round_
    assert [curve.collapsed for curve in progress.watched_curves] == [True]


@pytest.mark.parametrize("nodes", [2, 3, 4, 5])
def test_a_site_that_ruins_the_model_and_keeps_its_own_metric_raises_it_at_once(nodes):
    assert alarms_of(ruined_by(metrics_at(0.05), spared=[1]), nodes) == [(LAST_GOOD + 1, LAST_GOOD)]


@pytest.mark.parametrize(("ruin", "delay"), [(DIVERGED, 1), (FAILS, 3), ({"accuracy": math.nan}, 3)])
def test_nodes_that_cannot_evaluate_a_ruined_model_raise_it(ruin, delay):
    assert alarms_of(ruined_by(ruin), 3) == [(LAST_GOOD + delay, LAST_GOOD)]


@pytest.mark.parametrize(
    ("nodes", "answer"),
    [
        (3, ruined_by(SILENT)),
        (3, ruined_by({})),
        (3, lambda node, round_: FAILS),
        (3, lambda node, round_: FAILS if round_ % 3 else learning(node, round_)),
        (3, lambda node, round_: {"auc": 0.8 if round_ % 7 < 3 else math.nan, "loss": 1 / round_}),
        (3, lambda node, round_: {"accuracy": 1.0 if round_ < 3 else 0.5, "loss": 1 / round_}),
        (2, ruined_by(FAILS, spared=[0])),
        (2, lambda node, round_: {"accuracy": 0.7 if node and round_ > 15 else 0.9}),
    ],
    ids=["offline", "no metrics", "no evaluation", "flaky", "undefined", "favoured at first", "one of two fails", "a trade"],
)
def test_the_troubles_of_honest_runs_raise_none(nodes, answer):
    assert alarms_of(answer, nodes) == []


def test_a_large_federation_need_not_wait_for_half_of_its_nodes():
    rng = np.random.default_rng(0)

    def answer(node, round_):
        return {"accuracy": 0.1 if round_ > 40 else 0.9}

    ((round_, good),) = alarms_of(answer, 400, 48, lambda _: rng.choice(400, 15, replace=False))
    assert good <= 40 < round_ <= 44


def test_many_liars_with_neighbouring_ids_raise_none():
    for spared in (range(41), range(39, 80)):
        assert alarms_of(ruined_by(DIVERGED, spared), 80, LAST_GOOD + 1) == []


def test_nodes_that_never_evaluate_or_have_left_do_not_silence_it():
    answer, expected = ruined_by(metrics_at(0.05)), [(LAST_GOOD + 1, LAST_GOOD)]
    assert alarms_of(answer, 10, choose=lambda _: range(3)) == expected
    assert alarms_of(lambda node, round_: answer(node, round_) if node < 3 else ABSTAINS, 10) == expected
    assert alarms_of(answer, 3, choose=lambda round_: np.arange(3) + 3 * min(round_, 3)) == expected


def test_a_checkpoint_keeps_the_collapse_and_a_recovery_ends_it():
    progress, course = Progress(Policy()), []
    for round_, loss in enumerate([2.0, 1.0, math.nan, math.nan, 1.0, 0.9, 90.0], 1):
        alarm = progress.watch_nodes(round_, sample_of({node: {"loss": loss} for node in range(3)}), 3)
        progress.resume(from_records(ProgressState, to_records(progress.state)))
        (curve,) = progress.watched_curves
        course.append((alarm and alarm[1], curve.collapsed, curve.good_round))
    assert course[2:] == [(2, True, 2), (None, True, 2), (None, False, 5), (None, False, 6), (6, True, 6)]


@pytest.mark.parametrize(("metrics", "alarms"), [({"accuracy": 0.5}, 0), ({"seconds": 3.0}, 1)])
def test_it_yields_to_the_servers_evaluation(metrics, alarms):
    progress = Progress(Policy())
    progress.watch(0, metrics)
    assert len(alarms_of(ruined_by(DIVERGED), 3, progress=progress)) == alarms


def test_a_sample_tells_a_failure_from_an_absence():
    receiver = EvaluationReceiver("num-examples")
    requests = receiver.ask(Message(RecordDict(), node, "evaluate") for node in range(10, 15))
    contents = [RecordDict({"metrics": MetricRecord({"num-examples": size, "loss": 1.0})}) for size in (5, 0)]
    answers = [*contents, Error(2, "raised"), Error(5, "unavailable")]
    sample = receiver.sample(
        receiver.screen(Message(answer, reply_to=to) for answer, to in zip(answers, requests, strict=False))
    )
    assert ([reply.node_id for reply in sample.replies], sample.abstained, sample.failed) == ([10], {11}, {12})
