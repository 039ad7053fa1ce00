"""The closing line: how far the defence has moved the steps from the plain weighted mean."""

import logging
import math
import pickle
import re
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from flwr.app import MetricRecord
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAdam, FedAvg

from flwr_robustcomp import Checkpointed, Identity, RobustCompressed, configured_mod, configured_strategy
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.stages import Stage
from flwr_robustcomp.strategies.core.next_model import PackedSum
from flwr_robustcomp.strategies.defence.deviation import BlockSample
from flwr_robustcomp.strategies.monitoring import deviation
from tests.support import old_apps
from tests.support.effort import effort
from tests.support.federation import Federation, noise, record
from tests.support.rounds import SAMPLING, answer, ask
from tests.support.sites import Sites

MODEL = {"body": noise(0), "head": noise(1, shape=(30, 50)), "bias": noise(2, shape=(30,))}
"""It has so few blocks that the sample is the whole."""

LARGE = {f"layer{i}": noise(i, shape=(96, 256)) for i in range(6)} | MODEL


def fit(model, node, round_):
    """Take a noisy step towards the node's optimum. Node 0 takes a long one in the head."""
    new = {}
    for index, (name, w) in enumerate(model.items()):
        rate = 0.6 if (node, name) == (0, "head") else 0.1
        optimum = noise(3, index, shape=w.shape) + 2 * noise(4, index, node, shape=w.shape)
        new[name] = w + rate * (optimum - w + 0.5 * noise(5, index, node, round_, shape=w.shape))
    return new


def scaled_at_node_0(factor, rounds=range(99)):
    def scaled(model, node, round_):
        new = fit(model, node, round_)
        return {name: w + factor * (new[name] - w) for name, w in model.items()} if node == 0 and round_ in rounds else new

    return scaled


def some_rows(model, node, round_):
    new = fit(model, node, round_)
    new["body"][::3] = model["body"][::3]
    new["body"][node::7] = model["body"][node::7]
    return new


def lone_head(model, node, round_):
    new = fit(model, 1, round_)
    return new if node == 2 else new | {"head": model["head"]}


@pytest.fixture
def every_round(monkeypatch):
    monkeypatch.setattr(deviation, "_LEAST_CHANCE", 1.0)


@pytest.fixture
def dense(monkeypatch):
    """Return a function for the share by dense arithmetic, over the rounds so far."""
    squares, aggregate = [], RobustCompressed.aggregate

    def recording(self, round_, state):
        outcome = aggregate(self, round_, state)
        mean = np.average(round_.rows(torch.float64).numpy(), axis=0, weights=[update.weight for update in round_.updates])
        step = outcome.step.dense() if isinstance(outcome.step, PackedSum) else outcome.step
        change = step.numpy() / self.step.step_size - mean
        squares.append((change @ change, mean @ mean))
        return outcome

    monkeypatch.setattr(RobustCompressed, "aggregate", recording)
    return lambda: math.sqrt(np.divide(*np.sum(squares, axis=0)))


@pytest.fixture
def lines(caplog):
    caplog.set_level(logging.INFO, "flwr")
    return lambda: [line for line in caplog.messages if "plain weighted mean" in line]


def run(fit=fit, model=MODEL, rounds=3, *, host=FedAvg, options=None, strategy=None, **table):
    federation = Federation(fit, strategy={"seed": 0, **(strategy or {})}, **table)
    federation.run(model, rounds, strategy=configured_strategy(host(**SAMPLING), federation.config, **(options or {})))
    return federation.strategy.history.monitor.deviation


def largest(parts):
    return max(parts, key=parts.get)


def rounds_in(line):
    return [int(number) for number in re.findall(r"\d+", line.partition(",")[0])]


EXACT = {
    "default": {},
    "strict, with a step size": {"strategy": {"strict": True, "step_size": 0.5}},
    "folded": {"bits": 0.25},
    "auto": {"bits": "auto"},
    "by array": {"compressor": "drive", "granularity": "array"},
    "a median": {"compressor": "identity", "strategy": {"rule": "median"}},
    "a filter": {"strategy": {"filters": "norm"}},
}


@pytest.mark.parametrize("table", EXACT.values(), ids=EXACT)
def test_a_whole_sample_gives_the_dense_share_and_the_stages_add_up_to_it(table, dense, every_round):
    tally = run(**table)
    assert tally.share() == pytest.approx(dense(), rel=1e-4) and dense() > 0.05
    assert sum(tally.total.by_stage.values()) == pytest.approx(sum(tally.total.by_array.values()), rel=1e-4)


@pytest.mark.parametrize("table", [{}, {"bits": 0.25}], ids=str)
def test_the_noise_in_untouched_rows_is_no_deviation(table, dense, every_round):
    assert run(some_rows, strategy={"strict": True}, **table).share() == pytest.approx(dense(), rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(1, 5)))
def test_samples_of_blocks_and_rounds_come_within_a_fifth(seed, dense, monkeypatch):
    read, of_sums = [], BlockSample.of_sums
    monkeypatch.setattr(BlockSample, "of_sums", lambda self, *args: read.append(self.places) or of_sums(self, *args))
    assert run(model=LARGE, rounds=24, strategy={"seed": seed}).share() == pytest.approx(dense(), rel=0.2)
    assert len(read) < 16 and all(sum(map(len, places.values())) <= 8 * 4096 for places in read)


def test_a_late_round_that_outweighs_the_run_is_always_measured(dense, monkeypatch):
    def collapsing(model, node, round_):
        new = fit(model, 1, round_)
        if round_ < 6:
            return new
        return {name: w + (4 + node) * (new[name] - w) for name, w in model.items()}

    monkeypatch.setattr(deviation, "_ALWAYS_MEASURED", 0)
    monkeypatch.setattr(deviation, "_LEAST_CHANCE", 0)
    assert run(collapsing, rounds=6, compressor="identity").share() == pytest.approx(dense(), rel=0.05)


def test_a_sample_estimates_squared_lengths_without_bias():
    layout = RobustCompressed(compressor=Arraywise()).packing.layout(LARGE)
    vector = np.linspace(0, 1, layout.dim)
    rng = np.random.default_rng(0)
    samples = [BlockSample.draw(layout, np.arange(1.0, 10), rng).of_vector(layout, vector) for _ in range(300)]
    assert np.mean([sample @ sample for sample in samples]) == pytest.approx(vector @ vector, rel=0.03)


@dataclass(frozen=True)
class KeepHead(Stage):
    name = "keep-\x1bhead"

    def __call__(self, survivors, state):
        factors = np.ones_like(survivors.array_norms)
        factors[:, survivors.array_names.index("head")] = 0
        return survivors.scaled(factors, self.name), state


@pytest.mark.parametrize(
    ("stage", "array", "case"),
    [
        ("array-limit", "head", {"fit": lone_head, "model": {"head": noise(0), "body": noise(1)}}),
        ("length-screen", "head", {"fit": scaled_at_node_0(-50)}),
        ("the filter norm", "head", {"strategy": {"filters": "norm"}}),
        ("the rule median", "head", {"compressor": "identity", "strategy": {"rule": "median", "filters": ""}}),
        ("coordinate-limit", "head", {"strategy": {"filters": "coordinate-limit"}}),
        (KeepHead.name, "head", {"strategy": {"trim": 0}, "options": {"stages": {"own": KeepHead()}}}),
    ],
)
def test_the_line_names_the_stage_and_the_array(stage, array, case, lines):
    total = run(**case).total
    assert (largest(total.by_stage), largest(total.by_array)) == (stage, array)
    (line,) = lines()
    assert ascii(stage)[1:-1] in line and f"'{array}'" in line and line.isprintable()


def one_round(updates, sizes, compressor=None, model=None, **options):
    model = model or {"w": torch.zeros(updates.shape[1], dtype=updates.dtype)}
    strategy = RobustCompressed(compressor=compressor or Identity(), seed=0, **SAMPLING, **options)
    replies = [
        answer(message, x, strategy.packing, model=model, metrics={"num-examples": size})
        for message, x, size in zip(ask(strategy, len(sizes), model), updates, sizes, strict=True)
    ]
    strategy.aggregate_train(1, replies)
    assert not strategy.reports[-1].rejected
    return strategy.history


def test_the_cap_on_sizes_is_a_stage_too(dense):
    tally = one_round(1 + torch.eye(5), [10, 10, 10, 10, 1000]).monitor.deviation
    assert largest(tally.total.by_stage) == "sizes" and tally.share() == pytest.approx(dense(), rel=1e-4)


def test_momentum_is_named(dense, every_round):
    tally = Sites(sizes=(60, 60, 60, 300, 300), table={"strategy": {"seed": 0}}, rounds=5).run()[0].history.monitor.deviation
    assert largest(tally.total.by_stage) == "catch-up" and tally.share() == pytest.approx(dense(), rel=1e-4)


def test_the_setting_in_the_line_removes_the_stage(lines):
    model = {"head": noise(0), "body": noise(1)}
    run(lone_head, model)
    (stage,) = re.findall(r"robustcomp\.strategy\.stages\.(\S+) = false", lines()[0])
    assert stage not in run(lone_head, model, strategy={"stages": {stage: False}}).total.by_stage


def test_the_line_offers_no_weaker_defence_beside_a_broken_site(lines):
    tally = run(scaled_at_node_0(-50), rounds=4, strategy={"length_screen": 0, "filters": "norm-limit"})
    assert largest(tally.total.by_stage) == "norm-limit" and "robustcomp." not in lines()[0]


def test_without_a_defence_the_line_names_nothing(lines):
    assert run(some_rows, strategy={"trim": 0}).share() < 1e-6
    (line,) = lines()
    assert not any(name in line for name in MODEL)


def test_an_array_name_stays_text(lines):
    run(scaled_at_node_0(-50), {"a\n\x1b[2J%s": noise(0)})
    assert lines()[0].isprintable()


@pytest.mark.parametrize(
    ("compressor", "dtype", "huge"),
    [(Identity(), torch.float32, 3e38), (Identity(), torch.float64, 1e150), (Arraywise(), torch.float32, 1e35)],
)
@pytest.mark.parametrize("honest", [1.0, 1e-30, 0.0])
@pytest.mark.parametrize("size", [1, 2**53])
def test_a_huge_update_is_measured_like_any_other(compressor, dtype, huge, honest, size):
    updates = honest * torch.from_numpy(noise(0, shape=(5, 20_000))).to(dtype)
    updates[0] = huge
    history = one_round(updates, [size, 1, 1, 1, 1], compressor)
    assert history.monitor.deviation.share() == pytest.approx(1, abs=1e-3)
    assert largest(history.monitor.deviation.total.by_stage) in ("length-screen", "sizes")


@pytest.mark.parametrize("rows", [[0.0, 0, 0, 0], [1.0, 1, -1, -1], [1.0, 1, 1, -3]])
def test_updates_that_cancel_give_a_finite_line(rows, lines):
    history = one_round(torch.outer(torch.tensor(rows), torch.ones(4)), [1] * 4, trim=1)
    history.log_deviation()
    assert math.isfinite(history.monitor.deviation.share()) and len(lines()) == 1


def test_one_huge_update_does_not_outweigh_the_run():
    tally = run(scaled_at_node_0(1e20, [6]), rounds=12, strategy={"filters": "", "length_screen": 5})
    assert 0.1 < tally.share() < 0.6


class Own(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


@pytest.mark.parametrize("case", [{"host": Own}, {"host": FedAdam}, {"step": "adam"}], ids=str)
def test_the_share_is_that_of_the_aggregate_before_any_optimiser(case):
    strict = {"rounds": 1, "strategy": {"strict": True}}  # it clips coordinates, so the real aggregate is read
    assert run(**strict, **case).share() == pytest.approx(run(**strict).share(), rel=1e-4)


@pytest.mark.parametrize(
    "case", [{"sampled": 4}, {"seconds": (1, 1, 1, 1, 1, 7), "table": {"arrivals": {"deadline": 3, "late": "next"}}}], ids=str
)
def test_sampled_and_late_nodes_count_as_they_are_accepted(case, dense, every_round):
    strategy, _ = Sites(sizes=(100, 100, 150, 150, 200, 300), rounds=5, **case).run()
    assert strategy.history.monitor.deviation.share() == pytest.approx(dense(), rel=1e-4)


def test_measuring_changes_no_model(monkeypatch):
    measured = Federation(fit, strategy={"seed": 0}).run(LARGE, 2)
    monkeypatch.setattr("flwr_robustcomp.strategies.defence.deviation.DeviationTracker.result", lambda *_: None)
    np.testing.assert_equal(Federation(fit, strategy={"seed": 0}).run(LARGE, 2), measured)


def test_a_skipped_round_does_not_count():
    class Skipping(FedAvg):
        def aggregate_train(self, server_round, replies):
            return (None, MetricRecord()) if server_round == 1 else super().aggregate_train(server_round, replies)

    assert run(host=Skipping).rounds == range(2, 4)


def test_a_second_start_has_a_line_of_its_own(lines):
    federation = Federation(fit)
    federation.run(MODEL, 3)
    federation.run(MODEL, 2, strategy=pickle.loads(pickle.dumps(federation.strategy)))
    assert [*map(rounds_in, lines())] == [[1, 3], [1, 2]]


@pytest.mark.parametrize("same_object", [False, True])
def test_a_resumed_run_says_which_rounds_it_covers(same_object, lines, tmp_path):
    federation = Federation(fit)
    federation.run(MODEL, 2, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    strategy = federation.strategy if same_object else None
    federation.run(MODEL, 4, strategy=strategy, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    assert [*map(rounds_in, lines())] == [[1, 2], [3, 4]]


def test_the_old_api_logs_the_line_after_its_last_round(lines):
    stock = OldFedAvg(fraction_evaluate=0.0, initial_parameters=old_apps.parameters(old_apps.MODEL))
    old_apps.run(old_apps.client_app([configured_mod]), lambda: configured_strategy(stock, {}), rounds=3)
    assert [*map(rounds_in, lines())] == [[1, 3]]


def test_a_private_run_measures_nothing(lines):
    federation = Federation(fit)
    private = DifferentialPrivacyServerSideFixedClipping(FedAvg(**SAMPLING), 0.1, 10.0, 5)
    strategy = configured_strategy(private, {})
    strategy.start(federation.grid, record(MODEL), 2)
    assert strategy.reports[-1].kept and not strategy.history.monitor.deviation.rounds and not lines()
