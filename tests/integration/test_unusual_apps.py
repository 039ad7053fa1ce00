"""Apps beyond one model for all nodes: they work as with FedAvg, or the first round names the cause and the remedy."""

from __future__ import annotations

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.server import LegacyContext, ServerApp, ServerConfig
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import (
    ConfigurationError,
    Decompressed,
    DecompressedFit,
    Drive,
    OldStrategy,
    RobustCompressed,
    configured_mod,
)
from flwr_robustcomp.simulations import InProcessGrid, run_server_app
from tests.support import old_apps


def run(strategy, model, train=lambda arrays: [(w + 1) / 2 for w in arrays], evaluate=list, rounds=1, reply="weights"):
    def replying(function):
        def answer(message, context):
            arrays = ArrayRecord(function(message.content["arrays"].to_numpy_ndarrays()))
            metrics = MetricRecord({"num-examples": 3, "loss": 0.5})
            return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)

        return answer

    app = ClientApp(mods=[configured_mod])
    app.train()(replying(train))
    app.evaluate()(replying(evaluate))
    with InProcessGrid(app, 6, run_config={"robustcomp.compressor": "drive", "robustcomp.reply": reply}) as grid:
        return strategy.start(grid, ArrayRecord(model), num_rounds=rounds)


class TwoWidths:
    """A model of its own size for each half of the nodes, and no global one."""

    def configure_train(self, server_round, arrays, config, grid):
        if server_round == 1:
            self.models = [ArrayRecord([np.full(size, start, np.float32)]) for size, start in ((64, -3), (256, 5))]
        self.group = {node: index % 2 for index, node in enumerate(grid.get_node_ids())}
        return [Message(RecordDict({"arrays": self.models[group]}), node, "train") for node, group in self.group.items()]

    def aggregate_train(self, server_round, replies):
        for group in (0, 1):
            members = [reply for reply in replies if self.group[reply.metadata.src_node_id] == group]
            self.models[group], _ = super().aggregate_train(server_round, members)
        return None, None


def test_groups_train_models_of_different_shapes_inside_decompressed():
    strategy = Decompressed(type("Groups", (TwoWidths, FedAvg), {})(fraction_evaluate=0.0), compressor=Drive())
    run(strategy, [], rounds=12)
    assert [model["0"].numpy().mean() for model in strategy.models] == pytest.approx([1, 1], abs=0.1)


def test_filters_refuse_models_of_different_shapes():
    with pytest.raises(ConfigurationError, match=r"Decompressed\(Groups"):
        run(type("Groups", (TwoWidths, RobustCompressed), {})(compressor=Drive()), [np.zeros(64, np.float32)])


@pytest.mark.parametrize(("copies", "evaluated"), [(1, 6), (8, 0)])
def test_an_evaluation_reply_may_carry_the_model_and_stays_bounded(copies, evaluated):
    strategy = RobustCompressed(compressor=Drive(), fraction_train=0.0)
    result = run(strategy, [np.zeros(300_000, np.float32)], evaluate=lambda arrays: arrays * copies)
    assert result.evaluate_metrics_clientapp[1]["robustcomp.evaluated"] == evaluated


@pytest.mark.parametrize(
    ("model", "train", "remedy"),
    [
        ([], list, "initial_arrays=ArrayRecord"),
        ([np.zeros(8)] * 300, lambda arrays: arrays[:1], "robustcomp.partial = true"),
        ([np.zeros(8), np.zeros(2, int)], lambda arrays: [w + 0.5 for w in arrays], "same dtype in initial_arrays"),
    ],
)
def test_the_first_round_names_the_remedy(model, train, remedy):
    with pytest.raises(ConfigurationError, match=remedy):
        run(RobustCompressed(compressor=Drive()), model, train)


@pytest.mark.parametrize(
    "make",
    [
        lambda **options: OldStrategy(RobustCompressed(compressor=Drive()), **options),
        lambda **options: DecompressedFit(OldFedAvg(**options), compressor=Drive()),
    ],
)
def test_the_server_refuses_secure_aggregation(make):
    strategy, server = make(initial_parameters=old_apps.parameters(old_apps.MODEL)), ServerApp()
    workflow = DefaultWorkflow(fit_workflow=SecAggPlusWorkflow(3, 2))
    server.main()(lambda grid, context: workflow(grid, LegacyContext(context, ServerConfig(1), strategy)))
    with InProcessGrid(old_apps.client_app([secaggplus_mod]), 5) as grid, pytest.raises(ConfigurationError, match="SecAgg"):
        run_server_app(server, grid)


def test_the_mod_refuses_secure_aggregation():
    with InProcessGrid(old_apps.client_app([configured_mod, secaggplus_mod]), 1) as grid:
        content = RecordDict({"secaggplus_configs": ConfigRecord({"stage": "setup"})})
        (reply,) = grid.send_and_receive([Message(content, node, "train") for node in grid.get_node_ids()])
    assert "without this plugin" in reply.error.reason


def test_a_strategy_that_reads_updates_gets_them_or_the_line_to_add(caplog):
    model, deltas = [np.linspace(-3, 3, 1024)], lambda arrays: [np.full_like(w, 0.01) for w in arrays]
    result = run(Decompressed(FedAvg(), compressor=Drive(), reply="update"), model, deltas, reply="update")
    mean_update = result.arrays["0"].numpy()
    assert mean_update.mean() > 0.005 and np.abs(mean_update).max() < 0.05
    run(Decompressed(FedAvg(), compressor=Drive()), model)
    assert 'reply="update"' not in caplog.text
    run(Decompressed(FedAvg(), compressor=Drive()), model, deltas, rounds=2)
    assert caplog.text.count('reply="update"') == 1


def test_local_layers_end_the_first_round_of_the_old_api_too():
    class Personal(old_apps.Client):
        def fit(self, parameters, config):
            return parameters[:1], 3, {}

    app = old_apps.client_app([configured_mod], lambda node: Personal(node, {}))
    inner = OldFedAvg(initial_parameters=old_apps.parameters(old_apps.MODEL), min_available_clients=4, min_fit_clients=4)
    with pytest.raises(ConfigurationError, match="shared layers"):
        old_apps.run(app, lambda: DecompressedFit(inner, compressor=Drive()), rounds=1)
