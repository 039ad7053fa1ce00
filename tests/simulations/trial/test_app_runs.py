"""Unchanged apps as scenarios."""

import shutil

import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations import run_scenario
from flwr_robustcomp.simulations.apps.folder import archive, remove_workspaces, workspace
from flwr_robustcomp.simulations.apps.nodes import choose_metric
from flwr_robustcomp.simulations.apps.run import resolve
from flwr_robustcomp.simulations.scenario import Scenario
from tests.simulations.trial.tiny_app import losses, run, write_app
from tests.support.effort import in_turn

LOSSLESS = {"strategy": {"name": "robust-compressed", "trim": 0, "roster": True}, "compressor": "identity"}
DEFAULT = {"strategy": "robust-compressed", "compressor": "drive"}
both_apis = pytest.mark.parametrize("old", [False, True])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "call"),
    in_turn(
        [False, True],
        [
            "FedAvg(fraction_evaluate=0.6,",
            "FedProx(proximal_mu=2.0,",
            "FedAvgM(server_momentum=0.5, server_learning_rate=0.7,",
            "FedAdam(eta=0.3, beta_1=0.5,",
            "FedYogi(eta=0.3, beta_2=0.2,",
            "FedAdagrad(tau=0.1,",
            "FedMedian(",
            "FedTrimmedAvg(beta=0.4,",
            "type('Mine', (FedAvg,), {})(",
            "type('Mine', (FedYogi,), {})(eta=0.3,",
        ],
    ),
)
def test_without_compression_and_filters_the_plugin_is_the_stock_strategy(tmp_path, call, old):
    folder = write_app(tmp_path, {"FedAvg(": call}, old=old)
    stock, plugin = run(folder), run(folder, **LOSSLESS)
    assert losses(plugin) == pytest.approx(losses(stock), rel=1e-6)
    assert plugin[-1].get("nodes.total") == stock[-1].get("nodes.total")


OWN_LOOP = """class Mine(FedAvg):
    def start(self, grid, arrays, num_rounds, evaluate_fn):
        for number in range(1, num_rounds + 1):
            replies = grid.send_and_receive(self.configure_train(number, arrays, ConfigRecord(), grid))
            arrays, _ = self.aggregate_train(number, replies)
            replies = grid.send_and_receive(self.configure_evaluate(number, arrays, ConfigRecord(), grid))
            self.aggregate_evaluate(number, replies)
        return Result(arrays)

app = ServerApp()"""


@pytest.mark.slow
def test_an_app_may_have_a_loop_of_its_own(tmp_path):
    plain, folder = (
        run(write_app(tmp_path / "plain")),
        write_app(tmp_path, {"FedAvg()": "Mine()", "app = ServerApp()": OWN_LOOP}),
    )
    assert losses(run(folder)) == losses(plain)
    assert losses(run(folder, **LOSSLESS)) == pytest.approx(losses(plain), rel=1e-6)


@pytest.mark.slow
@both_apis
def test_the_peer_is_flowers_trimmed_mean(tmp_path, old):
    peer = run(write_app(tmp_path, old=old), strategy={"name": "app", "rule": "fed-trimmed-avg"})
    stock = run(write_app(tmp_path / "stock", {"FedAvg(": "FedTrimmedAvg("}, old=old))
    assert losses(peer) == pytest.approx(losses(stock), rel=1e-9)


@pytest.mark.slow
@both_apis
def test_a_training_loss_is_enough(tmp_path, old):
    changes = {"FedAvg(": "FedAvg(fraction_evaluate=0.0,", "node, {}": 'node, {"loss": task.loss(weights)}'}
    changes['{"num-examples": 10 + node})'] = '{"num-examples": 1, "loss": task.loss(arrays.to_numpy_ndarrays())})'
    first, *_, last = (record["train.loss"] for record in run(write_app(tmp_path, changes, old=old), **DEFAULT)[1:])
    assert last < first / 2


@pytest.mark.slow
def test_a_training_loss_hides_no_broken_evaluation(tmp_path):
    changes = {'{"num-examples": 10 + node})': '{"num-examples": 1, "loss": 1.0})'}
    assert run(write_app(tmp_path / "without", changes | {"@app.evaluate()": ""}))[-1]["train.loss"] == 1
    with pytest.raises(ConfigurationError, match=r"to evaluate.*ZeroDivisionError"):
        run(write_app(tmp_path, changes | {'metrics = {"loss": ': 'metrics = {"loss": 1 / 0 + '}))


@pytest.mark.slow
def test_each_node_gets_its_config(tmp_path):
    folder = write_app(tmp_path, {'context.node_config["partition-id"]': 'int(context.node_config["site"])'})
    expected = losses(run(write_app(tmp_path / "plain")))
    for configs in ([{"site": "{partition-id}"}], [{"site": site} for site in range(5)]):
        assert losses(run(folder, app={"path": str(folder), "node_config": configs})) == expected
    with pytest.raises(ConfigurationError, match="each of the 5 nodes"):
        run(folder, app={"path": str(folder), "node_config": configs[:2]})


@pytest.mark.slow
def test_the_roster_knows_nodes_that_the_first_round_did_not_sample(tmp_path):
    folder = write_app(tmp_path, {"FedAvg(": "FedAvg(fraction_train=0.3,"})
    assert losses(run(folder, nodes=10, **LOSSLESS)) == pytest.approx(losses(run(folder, nodes=10)), rel=1e-6)


@pytest.mark.slow
@both_apis
@pytest.mark.parametrize("attack", [{"name": "scaling", "factor": -10.0}, {"name": "inner-product", "epsilon": 10.0}])
def test_attacks_reach_both_strategies(tmp_path, attack, old):
    folder, attacked = write_app(tmp_path, old=old), {"byzantine": 1, "attack": {**attack, "partitions": [2], "start": 2}}
    stock, defended = losses(run(folder, **attacked)), run(folder, **attacked, **DEFAULT)
    assert stock[-1] > stock[0] > losses(defended)[-1]
    assert [record["trimmed"] for record in defended[1:]] == [[], [2], [2]]


@pytest.mark.slow
def test_a_run_follows_from_its_seed(tmp_path):
    folder = write_app(tmp_path, {"default_rng(node).": ""})
    assert losses(run(folder)) == losses(run(folder)) != losses(run(folder, seed=1))


def test_traffic_counts_evaluation(tmp_path):
    record, model = run(write_app(tmp_path))[1], 512 * 8 + 128
    assert (record["bytes"], record["bytes_sent"], record["link_bytes"]) == (5 * model, 10 * model, 3 * model)
    assert record["link_objects"] == 3 * 2


@pytest.mark.slow
def test_a_bundle_counts_as_one_array(tmp_path):
    folder = write_app(tmp_path, {"[0 * task.TARGET]": "[0 * task.TARGET] * 9", "(1 + mu + STEPS[node])]": "2] * 9"})
    plain, bundled = (run(folder, **fields)[-1]["link_objects"] for fields in ({}, {**DEFAULT, "compressor": "arraywise"}))
    assert (plain, bundled) == (3 * 9 * 2, 3 * 2)


@pytest.mark.slow
def test_data_may_lie_beside_the_app(tmp_path):
    folder = write_app(tmp_path, {'"data/': '"../data/'})
    (folder / "data").rename(tmp_path / "data")
    run(folder)
    remove_workspaces()
    assert (tmp_path / "data/target.txt").exists()


@pytest.mark.slow
def test_a_shipped_app_needs_no_folder(tmp_path):
    folder = write_app(tmp_path)
    scenario = Scenario.parse(resolve({"app": str(folder), **DEFAULT}))
    expected, shipped = losses(run_scenario(scenario)), archive(folder)
    shutil.rmtree(folder)
    remove_workspaces()
    workspace(scenario.app, shipped)
    assert losses(run_scenario(scenario)) == expected


def test_an_app_that_an_attack_crashes_has_diverged(tmp_path):
    folder = write_app(tmp_path, {'print("training")': "assert loss(weights) < 100"})
    assert losses(run(folder, byzantine=1, attack={"name": "scaling", "factor": -1e3}))[1:] == [None, None]


def test_an_app_may_evaluate_every_few_rounds(tmp_path):
    evaluate = "evaluate_fn=lambda number, arrays: MetricRecord({'acc': 0.5}) if number == 2 else None"
    folder = write_app(tmp_path, {"evaluate_fn=None": evaluate, "FedAvg(": "FedAvg(fraction_evaluate=0.0"})
    assert [record["accuracy"] for record in run(folder)] == [None, None, 0.5, 0.5]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "fields", "words"),
    [
        ({"import os": "import absent_library"}, {}, "dependency.*task.py:1.*absent_library"),
        ({'print("training")': "1 / node"}, {}, "node 0.*task.py:9.*ZeroDivisionError"),
        ({'print("training")': "'abcd'[node]"}, {}, "--nodes 4"),
        ({"task.np.save": "raise SystemExit"}, {}, "by itself.*server.py:12"),
        ({"FedAvg(": "FedAvg(fraction_evaluate=0.0"}, {}, "no metric"),
        ({"FedAvg(": "FedAvg(min_available_nodes=7"}, {}, "nodes.*7"),
        ({"FedAvg()": "type('Mine', (FedXgbBagging,), {})()"}, {}, "Mine.*trees"),
        (
            {"FedAvg()": "type('Mine', (FedAvg,), {'start': lambda *_, **__: 0})()", "context.run_config": "'3' or "},
            {},
            "num_rounds",
        ),
        ({'["partition-id"]': '["data-path"]'}, {}, "'data-path'.*client.py.*--node-config"),
        ({"FedAvg()": "grid.send_and_receive([Message(RecordDict(), 1000, 'train')])"}, {}, "loop"),
        ({"strategy = FedAvg()": "return"}, {}, "loop"),
        ({"serverapp =": "server ="}, {}, "serverapp"),
        ({}, {"rounds": 9}, "rounds.*run_config"),
        ({}, {"sampled": 2}, "sampled"),
        ({}, {"compressor": "drive"}, "compressor"),
        ({}, {"byzantine": 1, "attack": "shifted-labels"}, "on updates"),
    ],
)
def test_faults_get_one_line(tmp_path, changes, fields, words):
    with pytest.raises(ConfigurationError, match=rf"\A.*{words}.*\Z"):
        run(write_app(tmp_path, changes), **fields)


def test_choice_of_the_metric():
    reported = {"nodes.acc": 0.5, "server.acc": 50.0, "server.dice_loss": 1.0, "nodes.reward": 3.0}
    assert choose_metric(reported) == {"metric": "server.acc", "label": "server.acc", "better": "higher"}
    assert choose_metric({"train.acc": 0.5, "nodes.loss": 1.0})["metric"] == "nodes.loss"
    assert choose_metric(reported, "nodes.acc")["label"] == "accuracy"
    assert choose_metric(reported, "dice_loss")["better"] == choose_metric(reported, "reward:min")["better"] == "lower"
    for wanted in ("", "reward", "absent"):
        with pytest.raises(ConfigurationError, match="metric"):
            choose_metric(reported | {"server.top5_acc": 0.9}, wanted)
