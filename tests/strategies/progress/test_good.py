"""After an alarm, the result has the last good model beside the one that the run has ended with."""

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Checkpointed, configured_strategy
from flwr_robustcomp.checkpoints.export import export_model
from flwr_robustcomp.simulations import InProcessGrid
from tests.checkpoints.two_lines import client, weight
from tests.support.federation import record


def accuracy(arrays):
    return 0.9 if weight(arrays) >= 0 else 0.1


def run(rounds, ruined, *, by="server", lr=1.0, folder=None, fraction=1.0):
    """Each round adds ``lr`` to the weight, and a ruined one takes away 100."""
    app = client(ruined)

    @app.evaluate()
    def evaluate(message, context):
        metrics = MetricRecord({"num-examples": 1, "accuracy": accuracy(message.content["arrays"])})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    strategy = configured_strategy(FedAvg(fraction_evaluate=fraction if by == "nodes" else 0.0), {})
    if folder is not None:
        strategy = Checkpointed(strategy, folder)
    evaluate_fn = (lambda _, arrays: MetricRecord({"accuracy": accuracy(arrays)})) if by == "server" else None
    with InProcessGrid(app, 6) as grid:
        model = record({"w": np.zeros(16, "f4")})
        return strategy.start(grid, model, rounds, train_config=ConfigRecord({"lr": lr}), evaluate_fn=evaluate_fn)


@pytest.mark.parametrize("rounds", [5, 8])
@pytest.mark.parametrize(("by", "lr"), [("server", 1.0), ("nodes", 1.0), ("steps", 0.01)])
def test_the_model_before_a_collapse_is_in_the_result(by, lr, rounds):
    result = run(rounds, [5], by=by, lr=lr)
    assert weight(result.arrays) < 0
    assert (result.good_round, weight(result.good_arrays)) == (4, pytest.approx(4 * lr))


def test_samples_of_nodes_leave_a_model_from_before_the_collapse():
    result = run(20, [11], by="nodes", fraction=0.34)
    assert 0 < result.good_round <= 10 and weight(result.good_arrays) == pytest.approx(result.good_round)


def test_a_run_that_recovers_returns_its_last_model():
    assert weight(run(8, [3], lr=40.0).arrays) == pytest.approx(180)
    assert run(8, [3, 6], lr=40.0).good_round == 7
    assert not hasattr(run(3, []), "good_arrays")


def test_the_good_model_outlasts_a_resume_and_is_a_kept_round(tmp_path):
    run(14, [5], folder=tmp_path)
    result = run(15, [5], folder=tmp_path)
    assert (result.good_round, weight(result.good_arrays)) == (4, pytest.approx(4))
    assert export_model(tmp_path, tmp_path / "good.npz", round_=4).model == result.good_arrays
