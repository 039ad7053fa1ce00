"""What travels beside the model, or without one, reaches the app's strategy, and counts in the stated saving."""

import logging
import math
import re

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import ConfigurationError, configured_mod, configured_strategy
from flwr_robustcomp.clients import LocalPrivacy
from flwr_robustcomp.simulations import InProcessGrid
from tests.support.any_app import App, reply
from tests.support.effort import effort
from tests.support.federation import descend, noise, record, values

FIRST = {"w": noise(0)}


def trained(node, round_, content):
    return descend({"w": values(content["arrays"])["w"]}, node, round_)


class Collecting(FedAvg):
    """Takes all else out of the replies, and averages the model."""

    def __init__(self, **options):
        super().__init__(**{"fraction_evaluate": 0.0, **options})

    def aggregate_train(self, server_round, replies):
        replies = sorted((each for each in replies if each.has_content()), key=lambda each: each.metadata.src_node_id)
        self.got = []
        for content in (each.content for each in replies):
            got = values(content.pop("more", {}))
            got |= {name: content["arrays"].pop(name).numpy() for name in list(content["arrays"]) if name != "w"}
            got |= {name: content["metrics"].pop(name) for name in list(content["metrics"]) if name != "num-examples"}
            self.got.append(got | dict(content.pop("notes", {})))
        return super().aggregate_train(server_round, replies)


def sending(more, place):
    def train(node, round_, content):
        if place == "model":
            return reply(trained(node, round_, content) | more[node])
        return reply(trained(node, round_, content), more=record(more[node]))

    return train


@pytest.mark.parametrize("place", ["model", "record"])
@pytest.mark.parametrize("seed", range(effort(5, 50)))
def test_arrays_arrive_as_under_plain_flower_also_if_few_nodes_have_their_keys(seed, place):
    rng = np.random.default_rng(seed)
    scale, dtype = 10.0 ** rng.integers(-3, 4), rng.choice(["float16", "float32", "float64"])
    keys = [rng.choice(12, rng.integers(1, 4), replace=False) for _ in range(rng.integers(3, 11))]
    more = [{f"class {key}": (scale * rng.normal(size=64)).astype(dtype) for key in held} for held in keys]
    apps = [App(sending(more, place), len(more), settings) for settings in (None, {"strategy.filters": "norm-limit"})]
    for app in apps:
        assert app.run(Collecting(), FIRST, 2).keys() == FIRST.keys()
    np.testing.assert_equal(apps[1].strategy.got, apps[0].strategy.got)


@pytest.mark.parametrize("place", ["model", "record"])
@pytest.mark.parametrize("value", [1e30, math.inf, math.nan])
def test_a_key_of_its_own_lets_no_node_send_a_huge_or_non_finite_array(value, place):
    more = [{"common": np.ones(8), f"class {node}": np.full(8, value if node == 0 else 1.0)} for node in range(5)]
    app = App(sending(more, place), 5, {})
    app.run(Collecting(), FIRST, 1)
    assert len(app.strategy.got) == 4 + math.isfinite(value)
    assert all(abs(array).max() <= 5 for got in app.strategy.got for array in got.values())


def sending_alone(arrays, place):
    def train(node, round_, content):
        return sending([arrays], place)(node, round_, content) if node == 0 else reply(trained(node, round_, content))

    return train


@pytest.mark.parametrize("place", ["model", "record"])
@pytest.mark.parametrize(("sent", "got"), [(-3e7, [-3e7]), (3e38, [1e15]), (math.inf, []), (math.nan, [])])
def test_an_array_that_one_node_alone_sends_arrives_if_it_is_finite(sent, got, place):
    app = App(sending_alone({"a": np.full(3, sent, "f4")}, place), 5, {})
    app.run(Collecting(), FIRST, 1)
    assert [arrays["a"][0] for arrays in app.strategy.got if arrays] == pytest.approx(got)
    assert len(app.rejections) == (not got)


@pytest.mark.parametrize("trusted", [False, True])
def test_such_an_array_may_have_a_name_of_the_models_only_if_its_node_is_trusted(trusted):
    app = App(sending_alone({"w": np.ones(3)}, "record"), 5, {"strategy.roster.partition-0.trusted": trusted})
    app.run(Collecting(), FIRST, 1)
    assert sum(map(len, app.strategy.got)) == trusted


@pytest.mark.parametrize("value", [1.0, 1e30, math.nan])
def test_records_under_rare_names_arrive_within_the_limits_of_all(value):
    class Gathering(FedAvg):
        def aggregate_train(self, server_round, replies):
            contents = [each.content for each in replies if each.has_content()]
            self.got = [values(content.pop(key))["a"][0] for content in contents for key in list(content) if "class" in key]
            return super().aggregate_train(server_round, replies)

    def train(node, round_, content):
        own = record({"a": np.full(8, value if node == 0 else 1.0)})
        return reply(trained(node, round_, content), **{f"class {node}": own})

    app = App(train, 5, {"strategy.filters": "norm-limit"})
    app.run(Gathering(fraction_evaluate=0.0), FIRST, 1)
    assert sorted(app.strategy.got) == pytest.approx([1] * 4 + ([] if math.isnan(value) else [min(value, 5)]))


@pytest.mark.parametrize("place", ["model", "record"])
@pytest.mark.parametrize("seed", range(effort(4, 40)))
def test_large_arrays_take_fewer_bytes_and_arrive_bit_for_bit(seed, place):
    rng = np.random.default_rng(seed)
    dtype = ["float32", "float64", "int64", "float16"][seed % 4]
    scale, density = 10.0 ** rng.integers(1, 4), rng.uniform(0.05, 0.5)
    sparse = (scale * rng.normal(size=(3, 400, 300)) * (rng.random((3, 400, 300)) < density)).astype(dtype)
    more = [{"statistics": np.asfortranarray(array) if seed % 3 else array} for array in sparse]
    apps = [App(sending(more, place), 3, settings) for settings in (None, {"strategy.filters": "norm-limit"})]
    for app in apps:
        app.run(Collecting(), FIRST, 1)
    for ours, plain in zip(apps[1].strategy.got, apps[0].strategy.got, strict=True):
        np.testing.assert_array_equal(ours["statistics"], plain["statistics"], strict=True)
    assert apps[1].bytes < 0.8 * apps[0].bytes


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"shape": (1 << 40,)}, "size"),
        ({"shape": (1 << 10,)}, "wire"),
        ({"shape": (-1,)}, "wire"),
        ({"dtype": "object"}, "wire"),
        ({"data": b"no stream"}, "wire"),
    ],
)
def test_a_false_deflated_array_rejects_only_its_node(change, reason):
    def spoil(message, context, call_next):
        answer = call_next(message, context)
        if context.node_config["partition-id"] == 0:
            vars(answer.content["more"]["a"]).update(change)
        return answer

    app = App(sending([{"a": np.ones(1 << 16)}] * 5, "record"), 5, {}, outer=[spoil])
    app.run(Collecting(), FIRST, 1)
    assert [rejection.reason for rejection in app.rejections] == [reason] and len(app.strategy.got) == 4


def test_no_node_adds_an_array_to_flowers_mean():
    class Splitting(FedAvg):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            self.variate = arrays.pop("variate").numpy()
            return arrays, metrics

    more = [{"variate": np.ones(8)} | ({"evil": np.ones(8)} if node == 0 else {}) for node in range(5)]
    app = App(sending(more, "model"), 5, {})
    assert app.run(Splitting(fraction_evaluate=0.0), FIRST, 2).keys() == FIRST.keys()
    np.testing.assert_allclose(app.strategy.variate, 1)


def test_a_stock_strategy_refuses_further_arrays_with_remedies_that_work():
    more = [{"extra": np.full(8, 2.0, "f4")}] * 5
    with pytest.raises(ConfigurationError, match=r"initial_arrays.*record of their own"):
        App(sending(more, "model"), 5, {}).run(FedAvg(fraction_evaluate=0.0), FIRST, 3)
    final = App(sending(more, "model"), 5, {}).run(FedAvg(fraction_evaluate=0.0), FIRST | {"extra": np.ones(8, "f4")}, 3)
    np.testing.assert_allclose(final["extra"], 2, rtol=1e-2)
    assert App(sending(more, "record"), 5, {}).run(FedAvg(fraction_evaluate=0.0), FIRST, 3).keys() == FIRST.keys()


def test_numbers_under_rare_names_arrive_unless_they_are_far_out():
    def train(node, round_, content):
        records = reply(trained(node, round_, content))
        records["metrics"]["x" * 1000 + str(node)] = [1e30, math.nan, 3.0, 4.0, 5.0, 6.0, 7.0, 8.0, 9.0, 10.0][node]
        return records

    app = App(train, 10, {"strategy.filters": "norm-limit"})
    app.run(Collecting(), FIRST, 1)
    assert sorted(value for got in app.strategy.got for value in got.values()) == list(range(3, 11))


def test_a_node_whose_correction_lags_is_not_dropped():
    class Correcting(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            messages = list(super().configure_train(server_round, arrays, config, grid))
            for message in messages if self.corrects else ():
                message.content["control"] = arrays.copy()
                message.content["control"]["w"] = record({"w": noise(7)})["w"]
            return messages

    def train(node, round_, content):
        step = noise(1) + (2.0 if node == 0 else 0.1) * noise(3, node)
        return reply({"w": (values(content["arrays"])["w"] + 0.01 * step).astype("f4")})

    dropped = []
    for corrects in (False, True):
        strategy = Correcting(fraction_evaluate=0.0)
        strategy.corrects = corrects
        app = App(train, 10, {"strategy.filters": "coordinate-limit+overreach"})
        app.run(strategy, FIRST, 1)
        dropped.append(len(app.strategy.reports[0].trimmed))
    assert dropped == [1, 0]


# -- limits ------------------------------------------------------------------------------------------------------------------

LARGE = {
    "bytes": {"notes": ConfigRecord({"variate": bytes(5 << 20)})},
    "arrays": {"more": record({"a": np.ones(5 << 17)})},
    "numbers": {"notes": ConfigRecord({"matrix": [1] * 800**2})},
    "names": {"notes": ConfigRecord({str(number): "x" for number in range(20_000)})},
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", LARGE)
def test_the_setting_that_a_refusal_names_lifts_the_limit(kind):
    def train(node, round_, content):
        return reply(
            trained(node, round_, content),
            **{name: each.copy() if kind == "arrays" else each for name, each in LARGE[kind].items()},
        )

    with pytest.raises(ConfigurationError, match="size") as refusal:
        App(train, 2, {}).run(Collecting(), FIRST, 3)
    key = re.search(r"robustcomp\.([a-z_.]*[a-z])", str(refusal.value))[1]
    app = App(train, 2, {key: 8})
    app.run(Collecting(), FIRST, 1)
    assert not app.rejections and all(app.strategy.got)


@pytest.mark.parametrize(
    ("classes", "settings", "arrives"), [(300, {}, True), (800, {}, False), (800, {"policy.models_per_reply": 8}, True)]
)
def test_a_confusion_matrix_arrives_within_the_limit(classes, settings, arrives):
    def evaluate(node, round_, content):
        return {"metrics": MetricRecord({"num-examples": 1, "confusion": [1] * classes**2})}

    class Counting(FedAvg):
        def aggregate_evaluate(self, server_round, replies):
            return MetricRecord({"numbers": sum(len(each.content["metrics"]["confusion"]) for each in replies)})

    app = App(lambda *args: reply(trained(*args)), 2, settings, evaluate=evaluate)
    app.run(Counting(), FIRST, 1)
    assert app.result.evaluate_metrics_clientapp[1].get("numbers", 0) == 2 * classes**2 * arrives


# -- messages without a model ------------------------------------------------------------------------------------------------


class AskingFirst(FedAvg):
    """Pools the nodes' statistics in round 1, and then starts from their mean."""

    def __init__(self):
        super().__init__(fraction_evaluate=0.0)

    def configure_train(self, server_round, arrays, config, grid):
        if server_round > 1:
            return super().configure_train(server_round, arrays, config, grid)
        return [Message(RecordDict({"config": config}), dst_node_id=node, message_type="train") for node in grid.get_node_ids()]

    def aggregate_train(self, server_round, replies):
        if server_round > 1:
            return super().aggregate_train(server_round, replies)
        self.means = sorted(each.content["about"]["mean"] for each in replies if each.has_content())
        return record({"w": FIRST["w"] + np.float32(np.mean(self.means))}), MetricRecord({"sites": len(self.means)})


def describing(first_node):
    def train(node, round_, content):
        if "arrays" in content:
            return reply(trained(node, round_, content))
        assert list(content) == ["config"]
        return {"about": ConfigRecord(first_node if node == 0 else {"mean": float(node)})}

    return train


def test_a_round_without_a_model_passes_as_under_plain_flower():
    apps = [App(describing({"mean": 100.0}), 5, settings) for settings in (None, {})]
    plain, ours = (app.run(AskingFirst(), FIRST, 3)["w"] for app in apps)
    assert apps[0].strategy.means == apps[1].strategy.means and not apps[1].rejections
    assert apps[1].result.train_metrics_clientapp[1]["sites"] == 5
    assert np.mean(ours) == pytest.approx(np.mean(plain), rel=0.02)


@pytest.mark.parametrize(
    "hostile", [{"mean": math.nan}, {"mean": "text"}, {}, {"mean": 1.0, "more": bytes(9 << 20)}], ids=range(4)
)
def test_one_node_cannot_spoil_such_a_round(hostile):
    app = App(describing(hostile), 5, {})
    app.run(AskingFirst(), FIRST, 2)
    assert app.strategy.means == [1, 2, 3, 4] and len(app.rejections) == 1


class AskingSome(FedAvg):
    """The last three nodes only describe their data."""

    def __init__(self):
        super().__init__(fraction_evaluate=0.0)

    def configure_train(self, server_round, arrays, config, grid):
        config["server-round"] = server_round
        contents = [{"arrays": arrays, "config": config}] * 5 + [{"config": config}] * 3
        nodes = zip(sorted(grid.get_node_ids()), contents, strict=True)
        return [Message(RecordDict(content), dst_node_id=node, message_type="train") for node, content in nodes]

    def aggregate_train(self, server_round, replies):
        replies = [each for each in replies if each.has_content()]
        self.means = sorted(each.content["about"]["mean"] for each in replies if "about" in each.content)
        return super().aggregate_train(server_round, [each for each in replies if each.content.array_records])


def test_a_round_may_hold_messages_with_and_without_a_model():
    apps = [App(describing({}), 8, settings) for settings in (None, {})]
    plain, ours = (app.run(AskingSome(), FIRST, 3)["w"] for app in apps)
    assert apps[0].strategy.means == apps[1].strategy.means == [5, 6, 7] and not apps[1].rejections
    assert np.std(ours - plain) < 0.3 * np.std(plain - FIRST["w"])


@pytest.mark.parametrize("strategy", [AskingFirst, AskingSome])
@pytest.mark.parametrize("largest", [1e6, math.inf])
def test_sums_of_very_unequal_nodes_arrive_unclipped_if_they_are_finite(strategy, largest):
    class Summing(strategy):
        def aggregate_train(self, server_round, replies):
            contents = [each.content for each in replies if each.has_content()]
            self.sums = sorted(values(content.pop("sums"))["x"][0] for content in contents if "sums" in content)
            return super().aggregate_train(server_round, replies)

    def train(node, round_, content):
        sums = {} if "arrays" in content else {"sums": record({"x": np.full(4, largest if node == 7 else 1.0)})}
        return describing({"mean": 0.0})(node, round_, content) | sums

    app = App(train, 8, {})
    app.run(Summing(), FIRST, 1)
    assert (app.strategy.sums[-1], len(app.rejections)) == ((largest, 0) if math.isfinite(largest) else (1, 1))


@pytest.mark.parametrize("hostile", [{"mean": math.nan}, {"mean": "text"}, {}], ids=range(3))
def test_a_node_without_a_model_cannot_spoil_the_others_training(hostile):
    def train(node, round_, content):
        return {"about": ConfigRecord(hostile)} if node == 7 else describing({})(node, round_, content)

    app = App(train, 8, {})
    app.run(AskingSome(), FIRST, 1)
    assert app.strategy.means == [5, 6] and len(app.rejections) == 1 and app.strategy.reports[0].kept


@pytest.mark.parametrize("key", ["arrays", "other"])
def test_a_node_that_was_sent_no_model_cannot_add_one(key):
    def train(node, round_, content):
        records = describing({})(node, round_, content)
        if node == 7:
            records |= {key: record({"w": 1e6 * FIRST["w"]}), "metrics": MetricRecord({"num-examples": 10})}
        return records

    honest = App(describing({}), 8, {}).run(AskingSome(), FIRST, 2)["w"]
    np.testing.assert_allclose(App(train, 8, {}).run(AskingSome(), FIRST, 2)["w"], honest, atol=0.05)


def test_the_strategys_own_error_in_such_a_round_ends_the_run():
    class Mistaken(AskingFirst):
        def aggregate_train(self, server_round, replies):
            return [each.content["typo"] for each in replies]

    with pytest.raises(KeyError, match="typo"):
        App(describing({"mean": 0.0}), 5, {}).run(Mistaken(), FIRST, 2)


def test_a_private_node_answers_no_training_message_without_a_model():
    app = App(describing({"mean": 0.0}), 5, {}, outer=[LocalPrivacy(epsilon=8.0, replies=10, clipping_norm=1.0)])
    with pytest.raises(ConfigurationError, match="must hold the model"):
        app.run(AskingFirst(), FIRST, 3)


# -- the stated saving -------------------------------------------------------------------------------------------------------


def test_empty_texts_and_lists_are_counted_in_both_directions():
    empty = ConfigRecord({"text": "", "list": []})
    app = ClientApp(mods=[configured_mod])
    app.train()(lambda message, _: Message(RecordDict(reply(trained(0, 0, message.content), notes=empty)), reply_to=message))
    strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), {})
    strategy.start(InProcessGrid(app, 3), record(FIRST), 1, train_config=ConfigRecord(dict(empty)))
    assert len(strategy.reports[0].kept) == 3


@pytest.mark.parametrize("seed", range(effort(4, 20)))
def test_the_stated_saving_is_that_of_all_bytes_and_a_small_one_names_its_record(seed, caplog):
    caplog.set_level(logging.INFO, "flwr")
    rng = np.random.default_rng(seed)
    variate = rng.normal(size=rng.integers(30_000, 60_000)).astype("f4")
    failing = int(rng.integers(1, 4))

    def train(node, round_, content):
        if round_ == failing and node < 3:
            raise RuntimeError("no data yet")
        return reply(trained(node, round_, content), more=record({"variate": variate}))

    def evaluate(node, round_, content):
        return {"metrics": MetricRecord({"num-examples": 1, "curve": [0.5] * 1000})}

    apps = [App(train, 5, settings, evaluate=evaluate) for settings in (None, {"policy.quorum": 3})]
    for app in apps:
        app.run(Collecting(fraction_evaluate=float(seed % 2)), FIRST, 4)
    (line,) = [each for each in caplog.records if each.module == "savings"]
    assert line.args[0] == pytest.approx(apps[0].bytes / apps[1].bytes, rel=0.02)
    assert "'more'" in line.getMessage()
