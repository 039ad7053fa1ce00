"""Updates are compared only with those that enter the same model."""

import logging
import pickle

import numpy as np
import pytest
from flwr.app import Message, RecordDict
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Checkpointed, ConfigurationError
from tests.support.any_app import App, reply
from tests.support.effort import effort
from tests.support.federation import noise, record, values

SHAPE = (24, 40)


def drawn(*seed):
    return noise(*seed, shape=SHAPE)


FIRST = {"w": drawn(0), "bn.running_mean": np.zeros(4, "f4"), "steps": np.array(0)}


class Clustered(FedAvg):
    """The nodes' ``groups`` have a model each. In every round, each takes a share ``mixing`` of the mean of all."""

    def __init__(self, groups, mixing=0.0):
        super().__init__(fraction_evaluate=0.0)
        self.groups, self.mixing = groups, mixing
        self.models = [{**FIRST, "w": drawn(0, group)} for group in range(max(groups) + 1)]

    def configure_train(self, server_round, arrays, config, grid):
        config["server-round"] = server_round
        self.group_of = dict(zip(sorted(grid.get_node_ids()), self.groups, strict=True))
        contents = {node: RecordDict({"arrays": record(self.models[k]), "config": config}) for node, k in self.group_of.items()}
        return [Message(content, dst_node_id=node, message_type="train") for node, content in contents.items()]

    def aggregate_train(self, server_round, replies):
        replies = [each for each in replies if each.has_content()]
        for group in range(len(self.models)):
            if members := [each for each in replies if self.group_of[each.metadata.src_node_id] == group]:
                self.models[group] = values(super().aggregate_train(server_round, members)[0])
        mean = np.mean([model["w"] for model in self.models], axis=0)
        self.models = [model | {"w": model["w"] + self.mixing * (mean - model["w"])} for model in self.models]
        return record(self.models[0]), None


def training(groups, attackers=(), factor=-1.0):
    def train(node, round_, content):
        model = values(content["arrays"])
        step = 0.3 * (drawn(1, groups[node]) + 0.3 * drawn(2, node, round_) - model["w"])
        scale = factor if node in attackers else 1.0
        statistics = np.full(4, scale * (1 + groups[node]), "f4")
        return reply(
            {"w": (model["w"] + scale * step).astype("f4"), "bn.running_mean": statistics, "steps": model["steps"] + 1}
        )

    return train


def errors(groups, settings, *, rounds=10, mixing=0.0, **attack):
    app = App(training(groups, **attack), len(groups), settings)
    app.run(strategy := Clustered(groups, mixing), FIRST, rounds)
    return [float(np.std(model["w"] - drawn(1, group))) for group, model in enumerate(strategy.models)], app


@pytest.mark.parametrize("seed", range(effort(6, 60)))
def test_every_group_trains_as_under_plain_flower_and_keeps_its_own_buffers(seed):
    rng = np.random.default_rng(seed)
    sizes = [int(rng.integers(4, 9)), *rng.integers(1, 6, rng.integers(1, 3)).tolist()]
    groups = rng.permutation(np.repeat(range(len(sizes)), sizes)).tolist()
    if sizes.count(1) > 1:  # nodes with personal models are compared with each other
        groups = [min(group, 1) for group in groups]
    ours, app = errors(groups, {})
    np.testing.assert_array_less(ours, 1.5 * np.array(errors(groups, None)[0]))
    assert [model["bn.running_mean"][0] for model in app.strategy.models] == pytest.approx(range(1, len(ours) + 1))


def test_a_group_that_is_too_small_is_named_once(caplog):
    errors([0] * 6 + [1] * 2, {})
    (warning,) = [line for line in caplog.records if "several-models" in line.getMessage()]
    assert warning.levelno == logging.WARNING


@pytest.mark.parametrize("trim", [0.2, 2])
@pytest.mark.parametrize("attackers", [(0, 1), (0, 8), (8, 9)], ids=str)
@pytest.mark.parametrize("factor", [-1.0, 100.0])
def test_attackers_in_any_group_gain_nothing_against_the_large_one(attackers, factor, trim):
    groups = [0] * 8 + [1] * 2
    alone = errors(groups[:8], {"strategy.trim": 2}, attackers=attackers, factor=factor)[0][0]
    assert errors(groups, {"strategy.trim": trim}, attackers=attackers, factor=factor)[0][0] < 1.2 * alone


def test_a_smaller_group_of_enough_nodes_is_defended_too():
    groups = [0] * 6 + [1] * 4
    assert errors(groups, {}, attackers=[9])[0][1] < 2 * errors(groups, None)[0][1]


@pytest.mark.parametrize("mixing", [0.02, 0.5, 1.0])
def test_once_the_strategy_mixes_the_models_all_updates_are_compared(mixing, caplog):
    caplog.set_level(logging.INFO, "flwr")
    _, app = errors([0] * 8 + [1] * 2, {}, mixing=mixing, attackers=(8, 9), factor=1e6, rounds=3)
    first, second, _ = app.strategy.reports
    assert max(first.survived[node] for node in sorted(first.survived)[8:]) < 1e-5
    assert set(second.trimmed) == set(sorted(second.norms)[8:])
    assert all(abs(model["bn.running_mean"]).max() < 10 and np.std(model["w"]) < 3 for model in app.strategy.models)
    assert caplog.text.count("mixes the models") == 1


@pytest.mark.parametrize("mixing", [0.0, 0.5])
@pytest.mark.parametrize("stop", [1, 3])
def test_a_resumed_run_with_groups_ends_at_the_same_models(tmp_path, mixing, stop):
    groups = [0] * 5 + [1] * 4 + [2] * 2

    def run(folder, *rounds):
        for last in rounds:
            app = App(training(groups, attackers=[0, 5]), len(groups), {})
            app.run(Clustered(groups, mixing), FIRST, last, wrap=lambda strategy: Checkpointed(strategy, tmp_path / folder))
        return [model["w"] for model in pickle.loads(pickle.dumps(app.strategy)).models]

    np.testing.assert_array_equal(run("whole", 5), run("resumed", stop, 5))


def test_a_node_with_a_personal_model_is_not_taken_for_climbing_because_the_global_one_moves_away():
    class Personal(Clustered):
        def aggregate_train(self, server_round, replies):
            super().aggregate_train(server_round, replies)
            return record({**FIRST, "w": np.mean([model["w"] for model in self.models[:5]], axis=0)}), None

    def train(node, round_, content):
        model = values(content["arrays"])
        optimum = drawn(0, node) + (-1 if node == 5 else 1) * drawn(1) + 0.1 * drawn(2, node, round_)
        return reply(model | {"w": 0.8 * model["w"] + 0.2 * optimum})

    app = App(train, 6, {"strategy.filters": "response"})
    app.run(Personal(range(6)), FIRST, 8)
    assert not any(report.trimmed for report in app.strategy.reports)


class Choosing(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        content = RecordDict({"config": config, "first": arrays, "second": record({"w": drawn(5)})})
        return [Message(content, dst_node_id=node, message_type="train") for node in grid.get_node_ids()]


@pytest.mark.parametrize("key", ["arrays", "second"])
def test_nodes_that_choose_among_models_in_training_are_refused_and_never_averaged_into_another(key):
    def train(node, round_, content):
        records = reply(values(content["second"]))
        records[key] = records.pop("arrays")
        return records

    with pytest.raises(ConfigurationError, match="choose its model in an evaluation"):
        App(train, 5, {}).run(Choosing(fraction_evaluate=0.0), {"w": drawn(0)}, 3)


def test_nodes_that_choose_in_an_evaluation_train_their_clusters():
    truth = [0] * 6 + [1] * 3

    class IFCA(Clustered):
        def configure_evaluate(self, server_round, arrays, config, grid):
            content = RecordDict({"config": config, **{str(k): record(model) for k, model in enumerate(self.models)}})
            return [Message(content, dst_node_id=node, message_type="evaluate") for node in grid.get_node_ids()]

        def aggregate_evaluate(self, server_round, replies):
            by_node = sorted(replies, key=lambda each: each.metadata.src_node_id)
            self.groups = [each.content["metrics"]["cluster"] for each in by_node]

    def evaluate(node, round_, content):
        distances = [np.std(values(content[k])["w"] - drawn(1, truth[node])) for k in "01"]
        metrics = reply({})["metrics"]
        metrics["cluster"] = int(np.argmin(distances))
        return {"metrics": metrics}

    strategy = IFCA([0, 0, 0, 0, 1, 0, 1, 1, 0])
    App(training(truth), 9, {}, evaluate=evaluate).run(strategy, FIRST, 12)
    assert strategy.groups == truth
    assert all(np.std(model["w"] - drawn(1, k)) < 0.15 for k, model in enumerate(strategy.models))
