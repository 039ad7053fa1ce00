"""The user's method runs on the user's object, with its own class, once a round."""

import copy
import pickle
import tracemalloc

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import strategy as old
from flwr.serverapp import strategy as new

from flwr_robustcomp import (
    Arraywise,
    ConfigurationError,
    Decompressed,
    DecompressedFit,
    Identity,
    configured_mod,
    configured_strategy,
)
from flwr_robustcomp.component import flatten
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies.hosting.decoded_replies import DecodedReplies
from flwr_robustcomp.strategies.old_api.adapter import _LazyTensors
from flwr_robustcomp.wire import LazyArray, view_dense
from tests.support.both_apis import NODES, initial, run_new, run_old
from tests.support.federation import noise, record, values

START = initial("float32")
WRAPPERS = {
    "configured": lambda strategy: configured_strategy(strategy, {}),
    "decompressed": lambda strategy: Decompressed(strategy, compressor=Arraywise()),
}


def federation(
    nodes=NODES, metrics=lambda node, number: {}, config=None, moves=lambda w, node: 0.1 * noise(3, node, shape=w.shape)
):
    app = ClientApp(mods=[configured_mod])

    def reply(message, context, **records):
        sent = metrics(context.node_config["partition-id"], message.content["config"]["server-round"])
        return Message(RecordDict({**records, "metrics": MetricRecord({"num-examples": 8, **sent})}), reply_to=message)

    @app.train()
    def train(message, context):
        model, node = values(message.content["arrays"]), context.node_config["partition-id"]
        return reply(message, context, arrays=record({name: w + moves(w, node) for name, w in model.items()}))

    app.evaluate()(reply)
    return InProcessGrid(app, nodes, run_config=config or {})


def passing_on(base):
    """Return a subclass that only calls ``super()``, and saves a copy of the result."""

    class Saving(base):
        def aggregate_train(self, server_round, replies):
            self.kept, metrics = super().aggregate_train(server_round, replies)
            self.saved = values(self.kept)
            return self.kept, metrics

        def aggregate_fit(self, server_round, results, failures):
            parameters, metrics = super().aggregate_fit(server_round, results, failures)
            self.saved = dict(zip(START, parameters_to_ndarrays(parameters), strict=True))
            return parameters, metrics

    return Saving


@pytest.fixture
def without_packed_mean(monkeypatch):
    monkeypatch.setattr(DecodedReplies, "mean", lambda *_: None)


def one_round(cls, table, wrap=lambda strategy: strategy, start=START, root=None, **options):
    config = flatten({"robustcomp": {"downlink": "dense", "uncompressed": "*running_var,4", **table}})
    if is_old := issubclass(cls, old.Strategy):
        options |= {"initial_parameters": ndarrays_to_parameters(list(start.values())), "min_available_clients": NODES}
    inner = cls(fraction_evaluate=0.0, **options)
    strategy = configured_strategy(wrap(inner), config, **{"root": root} if root else {})
    model = (run_old if is_old else run_new)(strategy, start, config, table.get("reply", "weights"))
    assert strategy.reports[-1].skipped is None
    return model, inner


def assert_close(model, expected, names=START):
    for name in names:
        np.testing.assert_allclose(model[name], expected[name], rtol=0, atol=1e-5, err_msg=name)


@pytest.mark.slow
@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize(
    ("seed", "base", "private"),
    [(0, new.FedAvg, False), (0, new.FedAvg, True), (1, new.FedAdam, False), (2, new.FedMedian, False)],
)
def test_each_method_runs_once_a_round_on_the_users_object(seed, wrapper, base, private):
    calls, rng = [], np.random.default_rng(seed)

    def logged(name):
        def method(self, *args, **options):
            calls.append((name, self, type(self)))
            result = getattr(base, name)(self, *args, **options)
            return (record(values(result[0])), result[1]) if name == "aggregate_train" and args[0] % 2 else result

        return method

    def metrics(node, number):
        return {"loss": float(rng.choice([0.1, 0.1, 0.1, 50.0])), "id": node} | ({"rare": 1.0} if rng.random() < 0.2 else {})

    names = ["configure_train", "aggregate_train", "configure_evaluate", "aggregate_evaluate"]
    cls = type("Mine", (base,), {name: logged(name) for name in ["start", *names]})
    before = dict(vars(mine := cls()))
    strategy = new.DifferentialPrivacyServerSideFixedClipping(mine, 0.0, 9.0, 10) if private else mine
    WRAPPERS[wrapper](strategy).start(federation(10, metrics), record({"w": noise(0)}), num_rounds=4)
    assert calls == [(name, mine, cls) for name in ([] if private else ["start"]) + names * 4]
    assert vars(mine).keys() == before.keys() and mine.train_metrics_aggr_fn is before["train_metrics_aggr_fn"]


def test_the_old_api_runs_on_the_users_object():
    class Mine(old.FedAvg):
        calls = ()

        def aggregate_fit(self, *args):
            type(self).calls += (self,)
            return super().aggregate_fit(*args)

    _, mine = one_round(Mine, {}, fit_metrics_aggregation_fn=lambda pairs: {})
    assert Mine.calls == (mine,)


class Copying(new.FedAvg):
    def start(self, *args, **options):
        self.copies = [copy.copy(self), pickle.loads(pickle.dumps(self))]
        return super().start(*args, **options)

    def aggregate_train(self, server_round, replies):
        self.copies += [copy.deepcopy(self), pickle.loads(pickle.dumps(self))]
        self.train_metrics_aggr_fn = count_replies
        return super().aggregate_train(server_round, replies)


def count_replies(contents, weight_key):
    return MetricRecord({"replies": len(contents)})


@pytest.mark.parametrize("metrics", [lambda node, number: {}, lambda node, number: {f"of {node % 2}": 1}])
def test_copies_made_in_a_run_have_no_hooks_and_assignments_last(metrics):
    names = {*vars(mine := Copying()), "copies"}
    result = configured_strategy(mine, {}).start(federation(metrics=metrics), record({"w": noise(0)}), num_rounds=1)
    assert result.train_metrics_clientapp[1]["replies"] == NODES and mine.train_metrics_aggr_fn is count_replies
    for other in mine.copies:
        assert vars(other).keys() <= names and other.train_metrics_aggr_fn is new.FedAvg().train_metrics_aggr_fn


def test_an_overridden_check_of_the_replies_counts():
    class Choosing(new.FedAvg):
        def _check_and_log_replies(self, replies, is_train, validate=True):
            return [reply for reply in replies if reply.content["metrics"]["id"] == 3], []

    grid = federation(metrics=lambda node, number: {"id": node}, config=(config := {"robustcomp.strategy.trim": 0}))
    result = configured_strategy(Choosing(), config).start(grid, record({"w": np.zeros(9, "f4")}), num_rounds=1)
    assert_close(values(result.arrays), {"w": 0.1 * noise(3, 3, shape=9)}, "w")


@pytest.mark.slow
@pytest.mark.parametrize("api", [new, old])
@pytest.mark.parametrize(("name", "options"), [("FedAvg", {}), ("FedAdam", {}), ("FedAvgM", {"server_learning_rate": 3.0})])
def test_what_an_override_saves_is_the_finished_model(api, name, options):
    table = {"strategy": {"step_size": 3.0}}  # it overshoots, and would take the moment below zero
    expected, _ = one_round(getattr(api, name), table, **options)
    model, mine = one_round(passing_on(getattr(api, name)), table, **options)
    assert_close(model, expected)
    assert_close(mine.saved, expected, START.keys() - {"steps"} if api is old else START)  # Flower's old mean of integers is 0
    assert (mine.saved["moment"] > 0).all() and np.array_equal(mine.saved["tied"], mine.saved["weight"])
    assert all(np.array_equal(model[key], expected[key]) for key in ("frozen", "bn.running_var", "steps"))
    assert api is old or mine.kept == record(model)


@pytest.mark.slow
@pytest.mark.parametrize("base", [new.FedAvg, new.FedAdam])
def test_frozen_rows_stay_exact_unless_the_strategy_moves_them(base):
    class Decaying(base):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            return record(values(arrays) | {"decayed": 0.999 * arrays["decayed"].numpy()}), metrics

    start = {"w": noise(0, shape=(200, 100)), "decayed": noise(1, shape=(200, 100))}
    grid = federation(7, moves=lambda w, node: 0.1 * noise(3, node, shape=w.shape) * (np.arange(200) < 50)[:, None])
    model = values(configured_strategy(Decaying(), {}).start(grid, record(start), num_rounds=2).arrays)
    assert np.array_equal(model["w"][50:], start["w"][50:])
    np.testing.assert_allclose(model["decayed"][50:], 0.999**2 * start["decayed"][50:], rtol=1e-5)


@pytest.mark.parametrize(("api", "name"), [(new, "FedAvg"), (new, "Krum"), (old, "FedAvg"), (old, "FedMedian")])
def test_an_override_that_returns_an_aggregate_of_updates_is_refused(api, name):
    with pytest.raises(ConfigurationError, match="must return the new model"):
        one_round(passing_on(getattr(api, name)), {"reply": "update"})


@pytest.mark.slow
@pytest.mark.parametrize("api", [new, old])
@pytest.mark.parametrize("side", ["Client", "Server"])
def test_an_override_under_privacy_averages_weights_even_if_nodes_send_updates(api, side):
    def wrap(strategy):
        return getattr(api, f"DifferentialPrivacy{side}SideFixedClipping")(strategy, 0.0, 99.0, NODES)

    start = START | {"steps": np.ones(1, "f4")}
    assert_close(*(one_round(cls, {"reply": "update"}, wrap, start)[0] for cls in (passing_on(api.FedAvg), api.FedAvg)))


@pytest.mark.parametrize("base", [new.FedAvg, new.FedAdam])
def test_an_override_can_roll_the_whole_model_back(base):
    class Undoing(base):
        def aggregate_train(self, server_round, replies):
            return record(START), super().aggregate_train(server_round, replies)[1]

    assert_close(one_round(Undoing, {})[0], START)


@pytest.mark.parametrize(("trusted", "rank"), [(False, 10), (True, 16)])
def test_the_metrics_of_a_trusted_node_are_not_clipped(trusted, rank):
    class Ranking(new.FedAvg):
        def aggregate_train(self, server_round, replies):
            self.rank = max(reply.content["metrics"]["rank"] for reply in replies)
            return super().aggregate_train(server_round, replies)

    strategy = configured_strategy(Ranking(), {}, roster={"partition-0": {"trusted": trusted}})
    grid = federation(metrics=lambda node, number: {"rank": 2 if node else 16}, moves=lambda w, node: 1)
    strategy.start(grid, record({"w": noise(0)}), num_rounds=1)
    assert strategy.rank == rank


@pytest.mark.parametrize("start", [0.0, 2.0])
def test_an_override_subtracts_the_updates_itself(start):
    class Subtracting(new.FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            self.model = arrays["w"].numpy()
            return super().configure_train(server_round, arrays, config, grid)

        def aggregate_train(self, server_round, replies):
            mean, metrics = super().aggregate_train(server_round, replies)
            return record({"w": self.model - mean["w"].numpy()}), metrics

    grid = federation(config=(config := {"robustcomp.reply": "update"}), moves=lambda w, node: 1 - w)
    result = configured_strategy(Subtracting(), config).start(grid, record({"w": np.full(9, start, "f4")}), num_rounds=2)
    assert_close(values(result.arrays), {"w": start - 2}, "w")


@pytest.mark.slow
@pytest.mark.parametrize("api", [new, old])
@pytest.mark.parametrize("table", [{"strategy": {"rule": "median"}}, {"step": "momentum"}, {"step": "adam"}, {}])
def test_an_override_works_with_a_rule_a_step_and_a_root(api, table):
    def halve(server_round, arrays):
        return record({name: w / 2 if w.dtype.kind == "f" else w for name, w in values(arrays).items()})

    assert_close(*(one_round(cls, table, root=None if table else halve)[0] for cls in (passing_on(api.FedAvg), api.FedAvg)))


@pytest.mark.slow
@pytest.mark.parametrize("compressor", ["arraywise", "drive", "l1-sign", "qsgd", "identity", {"name": "top-k", "ratio": 0.1}])
@pytest.mark.parametrize("granularity", ["model", "array"])
@pytest.mark.parametrize(("roster", "strict"), [(None, True), ({"partition-0": {"trusted": True}}, True), (None, False)])
@pytest.mark.usefixtures("without_packed_mean")
def test_replies_of_a_deep_model_average_to_the_clipped_sum(compressor, granularity, roster, strict):
    """Unless coordinates are clipped, a reply has zeros in its untouched rows, where the packed sum has quantisation noise."""

    def moves(w, node):
        rng = np.random.default_rng(node)
        if not strict:
            return (0.02 + 0.01 * rng.standard_normal(w.shape)).astype("f4") * (1 + node / 4)
        return ((0.02 + 0.01 * rng.standard_t(2, w.shape)) * (rng.random((len(w), 1)) < 0.8)).astype("f4")

    defence = {"strict": strict, "seed": 1}  # both runs must draw the same samples
    config = flatten({"robustcomp": {"compressor": compressor, "granularity": granularity, "strategy": defence}})
    start, models = {"a": noise(0, shape=(150, 131)), "b": noise(1, shape=(9, 1)), "c": noise(2, shape=(70, 99))}, []
    for cls in (new.FedAvg, passing_on(new.FedAvg)):
        grid = federation(7, lambda node, number: {"num-examples": 8 + node}, config, moves)
        strategy = configured_strategy(cls(fraction_evaluate=0.0), config, roster=roster)
        models.append(values(strategy.start(grid, record(start), num_rounds=1).arrays))
    assert_close(*models, start)


@pytest.mark.slow
@pytest.mark.parametrize(("wrapper", "base"), [("configured", new.FedAvg), ("decompressed", new.FedMedian)])
@pytest.mark.usefixtures("without_packed_mean")
def test_a_subclass_holds_no_dense_model_for_each_reply(wrapper, base):
    model, nodes = record({str(i): noise(i, shape=(128, 128)) for i in range(20)}), 30
    strategy, grid = WRAPPERS[wrapper](passing_on(base)()), federation(nodes, moves=lambda w, node: np.roll(w, node) / 9)
    replies = list(grid.send_and_receive(strategy.configure_train(1, model, ConfigRecord(), grid)))
    tracemalloc.start()  # it sees NumPy's memory, in which replies are decoded
    try:
        assert strategy.aggregate_train(1, replies)[0]
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < nodes / 2 * model.count_bytes()


def test_tensors_of_the_old_api_are_kept_only_once_they_are_used_as_a_list():
    arrays, reads = record({"0": noise(0)}), []
    data, tensor = arrays["0"].data, view_dense(arrays["0"])
    arrays["0"] = LazyArray(tensor, lambda: reads.append(1) or tensor)
    tensors = _LazyTensors(arrays)
    assert [*tensors, *tensors] == [data, data] and (len(tensors), len(reads)) == (1, 2)
    tensors.append(b"more")
    assert list(tensors) == pickle.loads(pickle.dumps(tensors)) == [data, b"more"] and tensors[1:] == [b"more"]


@pytest.mark.parametrize("base", [Identity, Arraywise])
def test_a_compressors_own_decoding_reaches_the_strategy(base):
    class Silent(base):
        def decompress(self, payload):
            return 0 * super().decompress(payload)

    grid, start = federation(config={"robustcomp.compressor": base.name}), {"a": noise(0), "b": noise(1)}
    strategy = Decompressed(new.FedAvg(), compressor=Silent())
    assert_close(values(strategy.start(grid, record(start), num_rounds=1).arrays), start, start)
    assert len(strategy.reports[0].kept) == NODES


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_an_assigned_strategy_runs_the_next_rounds(wrapper):
    strategy, other = WRAPPERS[wrapper](new.FedAvg()), passing_on(new.FedAdam)(fraction_train=0.5, weighted_by_key="size")

    def assign(server_round, arrays):
        if server_round == 1:
            strategy.strategy = other

    grid = federation(10, lambda node, number: {"size": 3})
    result = strategy.start(grid, record({"w": noise(0)}), num_rounds=2, evaluate_fn=assign)
    assert [len(report.kept) + len(report.trimmed) for report in strategy.reports] == [10, 5]
    assert result.arrays == other.kept and strategy.m_t is other.m_t


def test_assignments_reach_a_strategy_of_the_old_api():
    options = {"initial_parameters": ndarrays_to_parameters(list(START.values())), "min_available_clients": NODES}
    strategy = DecompressedFit(old.FedAvg(), compressor=Arraywise())
    strategy.strategy = other = passing_on(old.FedAvg)(**options)
    strategy.fraction_evaluate = 0.0
    assert_close(run_old(strategy, START, {}, "weights"), other.saved, ["weight"])
    assert other.fraction_evaluate == 0.0


@pytest.mark.parametrize("other", [None, old.FedAvg(), new.Krum(), new.FedAvg(arrayrecord_key="model")])
def test_a_strategy_that_needs_another_wrapper_cannot_be_assigned(other):
    strategy = configured_strategy(first := new.FedAvg(), {})
    with pytest.raises(ConfigurationError, match=r"\Astrategy.* must be .*\Z"):
        strategy.strategy = other
    assert strategy.strategy is first


@pytest.mark.parametrize("name", ["fraction_train", "fraction_evaluate"])
@pytest.mark.parametrize("config", [{}, {"robustcomp.strategy": "fed-median"}])
def test_flower_warns_of_a_zero_fraction_once(name, config, caplog):
    strategy = configured_strategy(new.FedAvg(**{name: 0.0}), config)
    assert sum(name in line for line in caplog.messages) == 1 and getattr(strategy, name) == 0
