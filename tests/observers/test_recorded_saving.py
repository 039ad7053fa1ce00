"""A deployment's record compares its bytes with those that plain Flower takes for the same messages."""

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import configured_mod, configured_strategy
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.observers.records.curves import read_curves
from flwr_robustcomp.observers.records.round_record import volume
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.report import report

ROUNDS = 3


def size(message):
    return sum(len(array.data) for record in message.content.array_records.values() for array in record.values())


def run(strategy, mods=(), config=None):
    """Return the bytes of arrays that the nodes saw, without the last evaluation, which no round follows."""
    seen = []

    def meter(message, context, call_next):
        down = size(message)
        reply = call_next(message, context)
        if message.metadata.message_type == "train" or rounds[-1] < ROUNDS:
            seen.append(down + size(reply))
        return reply

    app, rounds = ClientApp(mods=[meter, *mods]), []

    @app.train()
    def train(message, context):
        rounds.append(message.content["config"]["server-round"])
        (weights,) = message.content["arrays"].to_numpy_ndarrays()
        arrays = ArrayRecord([weights + np.random.default_rng(len(rounds)).normal(size=weights.shape).astype("f4")])
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

    @app.evaluate()
    def evaluate(message, context):
        return Message(RecordDict({"metrics": MetricRecord({"num-examples": 1, "accuracy": 0.5})}), reply_to=message)

    strategy.start(InProcessGrid(app, 3, run_config=config), ArrayRecord([np.ones((200, 100), "f4")]), ROUNDS)
    return sum(seen)


@pytest.mark.parametrize(("evaluating", "config"), [(1.0, {}), (0.0, {}), (1.0, {"robustcomp.downlink": "dense"})])
def test_both_totals_count_the_same_messages(tmp_path, evaluating, config):
    plain = run(FedAvg(fraction_evaluate=evaluating))
    strategy = configured_strategy(FedAvg(fraction_evaluate=evaluating), config, on_round=Recorder(tmp_path))
    took = run(strategy, [configured_mod], config)
    (records,) = read_curves(tmp_path).values()
    assert (volume(records).total, volume(records).dense) == (took, plain)


@pytest.mark.slow
def test_exported_files_are_named_after_the_run_and_their_subject(tmp_path, monkeypatch):
    monkeypatch.setattr("flwr_robustcomp.simulations.report.page.STILLS", 0)
    run(configured_strategy(FedAvg(), {}, on_round=Recorder(tmp_path, name="ward")), [configured_mod])
    report(tmp_path, csv=tmp_path / "tables", figures="svg")
    assert {path.stem for path in tmp_path.rglob("*.svg")} == {
        f"ward-{subject}" for subject in ("heat-map", "rounds", "bytes", "weights", "spread")
    }
    assert not list(tmp_path.rglob("*deployed*"))
