"""`Checkpointed` leaves the app's strategy as it is: its attributes, its methods and its own loop of rounds."""

import json
import pickle
import threading

import numpy as np
import pytest
from flwr.app import ConfigRecord, MetricRecord, RecordDict
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg, FedAvgM, Result, Strategy

from flwr_robustcomp import Arraywise, Checkpointed, ConfigurationError, RobustCompressed, configured_strategy
from flwr_robustcomp.checkpoints import read_snapshot, roll_back
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.simulations import InProcessGrid
from tests.checkpoints.two_lines import Killed, client, weight
from tests.support.federation import record


class Reporting(FedAvg):
    """Writes a line for each round, and each model that is the best so far. It has three schedules of the learning rate."""

    def write_to(self, folder):
        self.path = folder
        folder.mkdir()

    def configure_train(self, server_round, arrays, config, grid):
        if server_round == 2:
            config["lr"] *= 0.5
        return super().configure_train(server_round, arrays, config, grid)

    def start(self, grid, initial_arrays, num_rounds, train_config, evaluate_fn):
        self.best = 0.0
        self.idle = 0
        self.logger = threading.Lock()  # which no checkpoint can hold
        result = Result()
        arrays = initial_arrays
        decay = 1.0
        result.evaluate_metrics_serverapp[0] = evaluate_fn(0, arrays)
        for number in range(1, num_rounds + 1):
            decay *= 0.9
            train_config["lr"] *= decay
            replies = grid.send_and_receive(self.configure_train(number, arrays, train_config, grid))
            arrays, result.train_metrics_clientapp[number] = self.aggregate_train(number, replies)
            self.aggregate_evaluate(
                number, grid.send_and_receive(self.configure_evaluate(number, arrays, ConfigRecord(), grid))
            )
            metrics = result.evaluate_metrics_serverapp[number] = evaluate_fn(number, arrays)
            self.idle += 1
            if metrics["accuracy"] > self.best:
                self.best = metrics["accuracy"]
                self.idle = 0
                (self.path / f"best-{number}").write_text(str(weight(arrays)))
            with (self.path / "results").open("a") as file:
                file.write(json.dumps([number, dict(metrics)]) + "\n")
        result.arrays = arrays
        return result


def report(folder, outputs, rounds, killed_in=None, run_config=None, **options):
    def evaluate(server_round, arrays):
        if server_round == killed_in:
            raise Killed
        return MetricRecord({"accuracy": 0.9 - abs(weight(arrays) - 1.6) / 20})

    recorder = Recorder(folder / "records")
    strategy = configured_strategy(Reporting(fraction_evaluate=0.0), run_config or {}, on_round=recorder)
    strategy = Checkpointed(strategy, folder, **options)
    strategy.write_to(outputs)
    with InProcessGrid(client(), 3) as grid:
        result = strategy.start(grid, record({"w": np.zeros(16, "f4")}), rounds, ConfigRecord({"lr": 1.0}), evaluate)
    histories = (result.train_metrics_clientapp, result.evaluate_metrics_serverapp)
    return weight(result.arrays), histories, strategy.best, strategy.idle


def written(folder):
    return {path.name: path.read_text() for path in folder.iterdir()}


@pytest.mark.parametrize("way", ["killed", "sparse", "longer", "finished", "rolled back"])
def test_an_own_loop_resumes_to_the_same_result_and_outputs(way, tmp_path):
    whole = report(tmp_path / "whole", tmp_path / "expected", 6)
    folder = tmp_path / "run"
    options = {"keep": 8 if way == "rolled back" else 0, "every": 2 if way == "sparse" else 1}
    if way in ("killed", "sparse"):
        with pytest.raises(Killed):
            report(folder, tmp_path / "first", 6, killed_in=4, **options)
    else:
        report(folder, tmp_path / "first", 3 if way == "longer" else 6, **options)
    if way == "rolled back":
        roll_back(folder, to=2)
    assert report(folder, tmp_path / "second", 6, **options) == whole
    assert written(tmp_path / "first") | written(tmp_path / "second") == written(tmp_path / "expected")
    assert read_snapshot(folder / "checkpoint.npz").round_ == 6


def test_an_own_loop_gets_the_best_model_and_its_checkpoint_the_last(tmp_path):
    best = {"robustcomp.policy.keep_best": "accuracy"}
    report(tmp_path / "run", tmp_path / "first", 5, run_config=best)
    whole = report(tmp_path / "whole", tmp_path / "expected", 6, run_config=best)
    assert report(tmp_path / "run", tmp_path / "second", 6, run_config=best) == whole


class Halving(FedAvg):
    """Reads every model, and goes half of each step. It has names of its own for everything."""

    def start(self, federation, model, *, steps, state):
        for number in range(steps):
            replies = federation.send_and_receive(
                self.configure_train(number + 1, model, ConfigRecord({"lr": 1.0}), federation)
            )
            mean, _ = self.aggregate_train(number + 1, replies)
            model = record({"w": (model["w"].numpy() + mean["w"].numpy()) / 2})
            self.configure_evaluate(number + 1, model, ConfigRecord(), federation)
            self.aggregate_evaluate(number + 1, [])
            state["counts"]["steps"] += 1
        return weight(model), state["counts"]["steps"]


def halve(folder, steps, **options):
    state = RecordDict({"counts": MetricRecord({"steps": 0})})
    strategy = Checkpointed(configured_strategy(Halving(fraction_evaluate=0.0), {}), folder, app_state=state, **options)
    with InProcessGrid(client(), 3) as grid:
        return strategy.start(grid, record({"w": np.zeros(16, "f4")}), steps=steps, state=state)


def test_a_loop_that_reads_earlier_models_gets_the_kept_ones(tmp_path):
    assert halve(tmp_path, 3) == (1.5, 3)
    assert weight(read_snapshot(tmp_path / "checkpoint.npz").records["model"]["arrays"]) == 1.5
    assert halve(tmp_path, 5, keep=8) == (2.5, 5)
    with pytest.raises(ConfigurationError, match="checkpoint's round 5"):
        halve(tmp_path, 4)


def test_it_never_gets_another_rounds_model_unless_the_user_accepts_that(tmp_path):
    halve(tmp_path, 3, keep=0)
    with pytest.raises(ConfigurationError, match=r"round 1.*earlier_models"):
        halve(tmp_path, 5, keep=0)
    assert halve(tmp_path, 5, keep=0, accept=["earlier_models"]) == (2.5, 5)


class Anchored(FedAvg):
    """Pulls its last model halfway back to the first. It evaluates another one before the first round."""

    def start(self, grid, initial_arrays, rounds, evaluate_fn):
        arrays = record({"w": initial_arrays["w"].numpy() + 1})
        evaluate_fn(0, arrays)
        for number in range(1, rounds + 1):
            replies = grid.send_and_receive(self.configure_train(number, arrays, ConfigRecord({"lr": 1.0}), grid))
            arrays, _ = self.aggregate_train(number, replies)
        return (weight(arrays) + weight(initial_arrays)) / 2


def anchor(folder, rounds, first, **options):
    strategy = Checkpointed(configured_strategy(Anchored(fraction_evaluate=0.0), {}), folder, **options)
    with InProcessGrid(client(), 3) as grid:
        return strategy.start(grid, record({"w": np.full(16, first, "f4")}), rounds, lambda *_: MetricRecord({"accuracy": 1}))


@pytest.mark.parametrize("keep", [0, 1, 4])
def test_a_resumed_loop_gets_the_model_that_its_run_began_with(keep, tmp_path):
    anchor(tmp_path, 4, first=2.0, keep=keep)
    assert anchor(tmp_path, 5, first=100.0, keep=keep) == pytest.approx((8 + 2) / 2)


def test_a_loop_that_reads_a_lost_first_model_is_refused(tmp_path):
    anchor(tmp_path, 2, first=2.0)
    (tmp_path / "round-0.npz").unlink()
    with pytest.raises(ConfigurationError, match=r"round 0.*earlier_models"):
        anchor(tmp_path, 3, first=100.0)


class Timed(RobustCompressed):
    def start(self, *args, **options):
        self.rounds = []
        return super().start(*args, **options), self.rounds

    def configure_train(self, server_round, *args):
        self.rounds.append(server_round)
        return super().configure_train(server_round, *args)


class Wrapper(Strategy):
    def __init__(self, strategy):
        self.strategy = strategy

    def summary(self):
        self.strategy.summary()

    def configure_train(self, *args):
        return self.strategy.configure_train(*args)

    def aggregate_train(self, *args):
        return self.strategy.aggregate_train(*args)

    def configure_evaluate(self, *args):
        return self.strategy.configure_evaluate(*args)

    def aggregate_evaluate(self, *args):
        return self.strategy.aggregate_evaluate(*args)


def train(strategy, rounds):
    with InProcessGrid(client(), 3) as grid:
        return strategy.start(grid, record({"w": np.zeros(16, "f4")}), rounds, train_config=ConfigRecord({"lr": 1.0}))


def test_a_start_that_calls_super_resumes(tmp_path):
    for rounds in (2, 4):
        result, seen = train(Checkpointed(Timed(compressor=Arraywise(), fraction_evaluate=0.0), tmp_path), rounds)
    assert weight(result.arrays) == pytest.approx(4) and seen == list(result.train_metrics_clientapp) == [1, 2, 3, 4]


def with_momentum():
    return configured_strategy(FedAvgM(server_momentum=0.5, fraction_evaluate=0.0), {})


@pytest.mark.parametrize("wrap", [Wrapper, lambda inner: DifferentialPrivacyServerSideFixedClipping(inner, 0.1, 1.0, 3)])
def test_inside_a_wrapper_it_raises_before_any_training(wrap, tmp_path):
    strategy = with_momentum()
    with pytest.raises(ConfigurationError, match=r"Checkpointed\(Wrapper"):
        train(wrap(Checkpointed(strategy, tmp_path)), 2)
    assert not strategy.reports


class Looping(Wrapper):
    def start(self, *args, **options):
        return super().start(*args, **options)


class Delegating(Wrapper):
    def start(self, *args, **options):
        return self.strategy.start(*args, **options)


@pytest.mark.parametrize("wrap", [Wrapper, Looping, Delegating])
def test_around_the_apps_wrapper_it_saves_the_strategy_inside(wrap, tmp_path):
    for rounds in (2, 4):
        result = train(Checkpointed(wrap(with_momentum()), tmp_path), rounds)
    assert weight(result.arrays) == weight(train(with_momentum(), 4).arrays) > 4
    assert read_snapshot(tmp_path / "checkpoint.npz").round_ == 4


@pytest.mark.parametrize("name", ["path", "run", "every", "keep", "accept", "app_state", "note", "notes", "_history", "other"])
def test_no_attribute_of_the_strategy_is_hidden(name, tmp_path):
    own = FedAvg(fraction_evaluate=0.0)
    setattr(own, name, "first")
    strategy = Checkpointed(configured_strategy(own, {}), tmp_path)
    assert getattr(strategy, name) == "first"
    setattr(strategy, name, "second")
    train(strategy, 1)
    assert getattr(own, name) == getattr(pickle.loads(pickle.dumps(strategy)), name) == "second"
    assert len(strategy.reports) == read_snapshot(tmp_path / "checkpoint.npz").round_ == 1
