"""Updates are compared only with those that enter the same model."""

import logging
import pickle

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Checkpointed, ConfigurationError, wire
from tests.support.any_app import App, reply
from tests.support.effort import effort
from tests.support.federation import noise, record, values

SHAPE = (24, 40)


def drawn(*seed):
    return noise(*seed, shape=SHAPE)


FIRST = {"w": drawn(0), "bn.running_mean": np.zeros(4, "f4"), "steps": np.array(0)}


class Clustered(FedAvg):
    """The nodes' ``groups`` have a model each. In every round, each takes a share ``mixing`` of the mean of all."""

    def __init__(self, groups, mixing=0.0, decay=1.0):
        super().__init__(fraction_evaluate=0.0)
        self.groups, self.mixing, self.decay = groups, mixing, decay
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
        self.models = [model | {"w": self.decay * model["w"] + self.mixing * (mean - model["w"])} for model in self.models]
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


def errors(groups, settings, *, rounds=10, mixing=0.0, decay=1.0, **attack):
    app = App(training(groups, **attack), len(groups), settings)
    app.run(strategy := Clustered(groups, mixing, decay), FIRST, rounds)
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


@pytest.mark.parametrize("attackers", [(0, 1), (0, 8), (8, 9)], ids=str)
@pytest.mark.parametrize("factor", [-1.0, 100.0])
def test_attackers_in_any_group_gain_nothing_against_the_large_one(attackers, factor):
    groups = [0] * 8 + [1] * 2
    alone = errors(groups[:8], {"strategy.trim": 2}, attackers=attackers, factor=factor)[0][0]
    for trim in (0.2, 2):
        assert errors(groups, {"strategy.trim": trim}, attackers=attackers, factor=factor)[0][0] < 1.2 * alone


def test_a_smaller_group_of_enough_nodes_is_defended_too():
    groups = [0] * 6 + [1] * 4
    assert errors(groups, {}, attackers=[9])[0][1] < 2 * errors(groups, None)[0][1]


@pytest.mark.parametrize("step", [{"decay": 0.995}, {"decay": 0.9}, {"mixing": 0.02}, {"mixing": 0.3}], ids=str)
def test_a_small_group_trains_as_under_plain_flower_whatever_the_strategy_does_to_its_models(step):
    groups = [0] * 9 + [1] * 3
    ours, _ = errors(groups, {}, **step)
    np.testing.assert_allclose(ours, errors(groups, None, **step)[0], atol=0.05)


def test_a_strategy_that_mixes_its_models_gets_a_small_groups_updates_clipped():
    _, app = errors([0] * 8 + [1] * 2, {}, mixing=1.0, attackers=(8, 9), factor=1e6, rounds=3)
    for report in app.strategy.reports:
        kept = [report.survived[node] * report.norms[node] for node in sorted(report.norms)]
        assert max(kept[8:]) <= 2.001 * max(report.norms[node] for node in sorted(report.norms)[:8])
    assert all(abs(model["bn.running_mean"]).max() < 10 for model in app.strategy.models)


@pytest.mark.parametrize("stop", [1, 3])
def test_a_resumed_run_with_groups_ends_at_the_same_models(tmp_path, stop):
    groups = [0] * 5 + [1] * 4 + [2] * 2

    def run(folder, *rounds):
        for last in rounds:
            app = App(training(groups, attackers=[0, 5]), len(groups), {})
            app.run(Clustered(groups), FIRST, last, wrap=lambda strategy: Checkpointed(strategy, tmp_path / folder))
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


# -- nodes that choose their model ---------------------------------------------------------------------------------------------


class Choosing(Clustered):
    """IFCA. A reply names its cluster in a metric, in a config, or by the name of its record."""

    names = "cluster-{}"

    def configure_train(self, server_round, arrays, config, grid):
        config["server-round"] = server_round
        content = RecordDict({"config": config, **{self.names.format(k): record(model) for k, model in enumerate(self.models)}})
        return [Message(content, dst_node_id=node, message_type="train") for node in grid.get_node_ids()]

    def aggregate_train(self, server_round, replies):
        def label(content):
            if "arrays" not in content:
                return next(iter(content.array_records))
            return content["notes"]["cluster"] if "notes" in content else content["metrics"]["cluster"]

        replies = [each for each in replies if each.has_content()]
        self.group_of = {
            each.metadata.src_node_id: int(float(str(label(each.content)).removeprefix("cluster-"))) for each in replies
        }
        return super().aggregate_train(server_round, replies)


def choosing(groups, label, *, names=Choosing.names, constants=(), **attack):
    train_one = training(groups, **attack)

    def train(node, round_, content):
        group = groups[node]
        records = train_one(node, round_, {"arrays": content[names.format(group)]})
        records["metrics"].update({"epochs": 7, **dict(constants)})
        if label == "record":
            records[f"cluster-{group}"] = records.pop("arrays")
        elif label == "config":
            records["notes"] = ConfigRecord({"cluster": f"cluster-{group}"})
        elif label is not None:
            records["metrics"]["cluster"] = label(group)
        return records

    return train


def errors_of_choosing(groups, settings, label=int, outer=(), rounds=10, **attack):
    app = App(choosing(groups, label, **attack), len(groups), settings, outer=outer)
    app.run(strategy := Choosing(groups), FIRST, rounds)
    return np.array([np.std(model["w"] - drawn(1, group)) for group, model in enumerate(strategy.models)]), app


@pytest.mark.parametrize("label", [int, float, "config", "record"])
@pytest.mark.parametrize("seed", range(effort(2, 20)))
def test_nodes_that_choose_their_model_train_as_under_plain_flower(seed, label):
    rng = np.random.default_rng(seed)
    sizes = [int(rng.integers(5, 9)), int(rng.integers(1, 3)), *rng.integers(2, 5, seed % 2).tolist()]
    groups = rng.permutation(np.repeat(rng.permutation(len(sizes)), sizes)).tolist()
    ours, app = errors_of_choosing(groups, {}, label)
    assert not app.rejections
    np.testing.assert_array_less(ours, 1.5 * errors_of_choosing(groups, None, label)[0])
    assert [model["bn.running_mean"][0] for model in app.strategy.models] == pytest.approx(range(1, len(ours) + 1))


@pytest.mark.parametrize("label", [int, "config", "record"])
@pytest.mark.parametrize(("honest_outsiders", "constants"), [(0, {"failures": 0}), (3, {})], ids=str)
def test_no_node_is_judged_in_a_small_group_and_averaged_into_the_large_one(label, honest_outsiders, constants):
    groups = [0] * 8 + [1] * (honest_outsiders + 2)

    def relabel(message, context, call_next):
        content = (answer := call_next(message, context)).content
        if context.node_config["partition-id"] >= len(groups) - 2:
            content["metrics"].update(dict.fromkeys(constants, 1))
            if label == "record":
                content["cluster-0"] = content.pop("cluster-1")
                wire.choice.write(content, "cluster-1")
            else:
                content["notes" if label == "config" else "metrics"]["cluster"] = 0
        return answer

    honest = errors_of_choosing(groups, None, label)[0][0]
    ours, app = errors_of_choosing(groups, {}, label, outer=[relabel], constants=constants)
    assert ours[0] < 1.3 * honest
    assert {rejection.node_id for rejection in app.rejections} == set(sorted(app.grid.get_node_ids())[-2:])


def test_attackers_among_nodes_that_choose_gain_nothing_against_the_large_group():
    groups = [0] * 8 + [1] * 2
    attack = {"attackers": (0, 8), "factor": 100.0}
    assert errors_of_choosing(groups, {}, **attack)[0][0] < 1.2 * errors(groups[:8], {"strategy.trim": 2}, **attack)[0][0]


def test_nodes_that_change_their_choice_are_not_rejected():
    groups = [0] * 6 + [1] * 3
    before, after = choosing(groups, int), choosing([1 - group for group in groups], int)
    app = App(lambda node, round_, content: (before if round_ < 8 else after)(node, round_, content), 9, {})
    app.run(Choosing(groups), FIRST, 9)
    assert not app.rejections


@pytest.mark.parametrize("label", [int, "config", "record"])
@pytest.mark.parametrize("groups", [[0] * 6 + [1] * 4, [1] * 8 + [0] * 2, [0] * 9 + [1]], ids=str)
def test_a_constant_that_happens_to_be_a_models_number_changes_nothing(groups, label):
    without, _ = errors_of_choosing(groups, {}, label, rounds=4)
    ours, app = errors_of_choosing(groups, {}, label, rounds=4, constants={"passes": 1, "failures": 0})
    assert not app.rejections
    np.testing.assert_allclose(ours, without, rtol=1e-3)


@pytest.mark.parametrize("groups", [[1] * 8 + [0] * 2, [0] * 9 + [1]], ids=str)
def test_the_strategy_gets_every_such_constant_even_if_the_models_begin_as_one(groups):
    class Reading(Choosing):
        def aggregate_train(self, server_round, replies):
            replies = list(replies)
            self.constants = [(reply.content["metrics"]["epochs"], reply.content["metrics"]["errors"]) for reply in replies]
            return super().aggregate_train(server_round, replies)

    strategy = Reading(groups)
    strategy.models = [FIRST, FIRST]
    App(choosing(groups, int, constants={"epochs": 1, "errors": 0}), 10, {}).run(strategy, FIRST, 1)
    assert strategy.constants == [(1, 0)] * 10


def test_a_label_of_another_name_is_refused_until_the_config_names_it():
    groups = [0] * 6 + [1] * 3
    train = choosing(groups, None)

    class Renamed(Choosing):
        declared = {}  # noqa: RUF012

        def configure_train(self, server_round, arrays, config, grid):
            return super().configure_train(server_round, arrays, ConfigRecord(self.declared), grid)

        def aggregate_train(self, server_round, replies):
            replies = [each for each in replies if each.has_content()]
            self.group_of = {each.metadata.src_node_id: each.content["metrics"]["team"] for each in replies}
            return Clustered.aggregate_train(self, server_round, replies)

    def with_team(node, round_, content):
        records = train(node, round_, content)
        records["metrics"]["team"] = groups[node]
        return records

    with pytest.raises(ConfigurationError, match=r"robustcomp\.label"):
        App(with_team, 9, {}).run(Renamed(groups), FIRST, 1)
    Renamed.declared = {"robustcomp.label": "team"}
    App(with_team, 9, {}).run(strategy := Renamed(groups), FIRST, 10)
    assert all(np.std(model["w"] - drawn(1, k)) < 0.15 for k, model in enumerate(strategy.models))


@pytest.mark.parametrize(("names", "label"), [("{}-cluster", int), ("cluster-{}", None)])
def test_a_choice_that_the_server_cannot_follow_is_refused(names, label):
    groups = [0] * 3 + [1] * 2
    strategy = Choosing(groups)
    strategy.names = names
    with pytest.raises(ConfigurationError, match="chosen number in a metric"):
        App(choosing(groups, label, names=names), 5, {}).run(strategy, FIRST, 3)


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
