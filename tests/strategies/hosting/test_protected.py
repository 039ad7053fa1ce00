"""`configured_strategy` around strategies with code of their own, in both APIs."""

import copy
import inspect
import pickle

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import Server, ServerApp, ServerAppComponents, ServerConfig, SimpleClientManager
from flwr.server import strategy as old
from flwr.serverapp import strategy as new

from flwr_robustcomp import Checkpointed, ConfigurationError, RobustCompressed, configured_mod, configured_strategy
from flwr_robustcomp.component import flatten
from flwr_robustcomp.simulations import InProcessGrid, run_server_app
from flwr_robustcomp.strategies import CompressedStrategy, Outcome
from flwr_robustcomp.strategies.hosting import decoding
from tests.support.federation import noise, record, values

START = {"w": noise(0), "bias": noise(0, shape=40), "bn.running_var": np.ones(8, np.float32)}
OPTIMUM = noise(1)
LOSSLESS = {"compressor": "identity", "strategy": {"trim": 0}}


def train(model, node, factors):
    step = {name: 0.2 * (w - noise(1, shape=w.shape) - 0.3 * noise(2, node, shape=w.shape)) for name, w in model.items()}
    step["bn.running_var"] = np.full(8, -0.1, np.float32)
    return {name: w - factors.get(node, 1) * step[name] for name, w in model.items()}


def run(strategy, table=None, *, factors={}, claims={}, nodes=5, rounds=2, wrap=lambda strategy: strategy, **options):  # noqa: B006
    """Return the last model and the strategy that ran; without a table, the plugin is absent."""
    config, mods = flatten({"robustcomp": table}) if table else {}, [] if table is None else [configured_mod]
    server = strategy if table is None else configured_strategy(strategy, config, **options)
    if isinstance(strategy, old.Strategy):
        return run_old(server, config, mods, factors, claims, nodes, rounds), server
    app = ClientApp(mods=mods)

    @app.train()
    def answer(message, context):
        node = context.node_config["partition-id"]
        metrics = MetricRecord({"num-examples": claims.get(node, 10), "train_loss": 1.0 + node, "node": node})
        arrays = record(train(values(message.content["arrays"]), node, factors))
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)

    @app.evaluate()
    def evaluate(message, context):
        node = context.node_config["partition-id"]
        return Message(RecordDict({"metrics": MetricRecord({"num-examples": 1 + node, "loss": node**2})}), reply_to=message)

    run.result = wrap(server).start(InProcessGrid(app, nodes, run_config=config), record(START), num_rounds=rounds)
    return values(run.result.arrays), server


def run_old(server, config, mods, factors, claims, nodes, rounds):
    class Client(NumPyClient):
        def __init__(self, node):
            self.node = node

        def fit(self, weights, config):
            model = train(dict(zip(START, weights, strict=True)), self.node, factors)
            return list(model.values()), claims.get(self.node, 10), {"node": self.node}

        def evaluate(self, weights, config):
            return 0.0, 1, {}

    def server_fn(context):
        components = ServerAppComponents(server=Server(client_manager=manager, strategy=server), config=ServerConfig(rounds))
        servers.append(components.server)
        return components

    app = ClientApp(lambda context: Client(context.node_config["partition-id"]).to_client(), mods=mods)
    grid, manager, servers = InProcessGrid(app, nodes, run_config=config), SimpleClientManager(), []
    manager.partition_of = grid.partition_of
    run_server_app(ServerApp(server_fn=server_fn), grid)
    return dict(zip(START, parameters_to_ndarrays(servers[0].parameters), strict=True))


def old_options(nodes=5):
    return {
        "initial_parameters": ndarrays_to_parameters(list(START.values())),
        "min_fit_clients": nodes,
        "min_available_clients": nodes,
    }


def assert_close(model, expected, tolerance=1e-5):
    for name in expected:
        np.testing.assert_allclose(model[name], expected[name], atol=tolerance)


def distance(model):
    return np.linalg.norm(model["w"] - OPTIMUM) / np.linalg.norm(START["w"] - OPTIMUM)


class Saving(new.FedAvg):
    def aggregate_train(self, server_round, replies):
        self.history, self.nodes = [server_round], sorted(reply.content["metrics"]["node"] for reply in replies)
        return super().aggregate_train(server_round, replies)


class Reading(new.FedAvg):
    def aggregate_train(self, server_round, replies):
        self.replies, _ = self._check_and_log_replies(replies, is_train=True)
        contents = [reply.content for reply in self.replies]
        return new.strategy_utils.aggregate_arrayrecords(contents, "num-examples"), MetricRecord()


class OldSaving(old.FedAvg):
    def aggregate_fit(self, server_round, results, failures):
        self.history, self.nodes = [server_round], sorted(result.metrics["node"] for _, result in results)
        return super().aggregate_fit(server_round, results, failures)[0], {"note": "saved"}


class OldReading(old.FedAvg):
    def aggregate_fit(self, server_round, results, failures):
        models = [(parameters_to_ndarrays(result.parameters), result.num_examples) for _, result in results]
        return ndarrays_to_parameters(old.aggregate.aggregate(models)), {}


PAIRS = {
    "new": lambda: (new.FedAvg(), Saving(), Reading()),
    "old": lambda: (old.FedAvg(**old_options()), OldSaving(**old_options()), OldReading(**old_options())),
}


@pytest.mark.slow
@pytest.mark.parametrize("api", PAIRS)
@pytest.mark.parametrize(("table", "rounds"), [({}, 1), ({"compressor": "identity"}, 2)])
def test_a_subclass_that_calls_the_inherited_mean_gets_the_defended_mean(api, table, rounds):
    """Flower's mean differs in its last bits, which can flip a bit of a second round's code."""
    stock, saving, _ = PAIRS[api]()
    model, strategy = run(saving, table, factors={0: -10}, rounds=rounds)
    assert_close(model, run(stock, table, factors={0: -10}, rounds=rounds)[0], 2e-6)
    assert (strategy.history, strategy.nodes, len(strategy.reports)) == ([rounds], [1, 2, 3, 4], rounds)
    assert type(saving) in (Saving, OldSaving)
    assert not {"aggregate_train", "configure_train"} & vars(saving).keys()


@pytest.mark.slow
@pytest.mark.parametrize("base", [new.FedAvg, new.FedProx, new.FedAdam, new.FedAvgM])
def test_a_subclass_that_leaves_the_aggregation_alone_stays_packed(base, monkeypatch):
    monkeypatch.setattr(decoding.KeptUpdates, "_decode", None)
    _, strategy = run(type("Mine", (base,), {})(), {})
    assert [len(report.kept) for report in strategy.reports] == [5, 5]


@pytest.mark.slow
@pytest.mark.parametrize("api", PAIRS)
@pytest.mark.parametrize("factors", [{}, {0: -10}, {1: 2.5, 2: 0.3}])
@pytest.mark.parametrize(
    "table",
    [
        {},
        {"granularity": "array"},
        {"strategy": {"filters": "array-clipping", "step_size": 0.5}},
        {"compressor": "drive"},
        {"compressor": "l1-sign", "strategy": {"name": "norm-threshold", "trim": 1, "step_size": 0.5}},
    ],
)
def test_the_mean_of_the_dense_replies_is_the_defended_mean_whatever_is_claimed(api, factors, table):
    stock, _, reading = PAIRS[api]()
    model, _ = run(reading, table or {"strategy": {"trim": 0.2}}, factors=factors, claims={1: 10**9}, rounds=1)
    assert_close(model, run(stock, table, factors=factors, rounds=1)[0])


@pytest.mark.slow
@pytest.mark.parametrize("table", [{"strategy": {"rule": "median"}}, {"step": "momentum"}])
def test_a_strategy_that_reads_the_replies_gets_the_step_of_a_rule_or_an_optimiser_and_is_told(table, caplog):
    assert_close(*(run(cls(), table, factors={0: -10})[0] for cls in (Reading, new.FedAvg)))
    assert sum(record.levelname == "WARNING" and "Reading" in record.getMessage() for record in caplog.records) == 1


def test_dense_replies_have_the_sizes_of_the_roster():
    roster = {f"partition-{node}": {"examples": 10 * (1 + node)} for node in range(5)}
    model, strategy = run(Reading(), {}, roster=roster, rounds=1)
    assert_close(model, run(new.FedAvg(), {}, roster=roster, rounds=1)[0])
    assert sorted(reply.content["metrics"]["num-examples"] for reply in strategy.replies) == [10, 20, 30, 40, 50]
    for kept in (pickle.loads(pickle.dumps(strategy.replies[0].content)), copy.deepcopy(strategy.replies[0].content)):
        assert_close(values(kept["arrays"]), values(strategy.replies[0].content["arrays"]), 0)


def drop_one(replies):
    replies[:] = [reply for reply in replies if reply.content["metrics"]["node"]]


def weigh_by_loss(replies):
    for reply in replies:
        reply.content["metrics"]["num-examples"] = reply.content["metrics"]["train_loss"]


def replace_an_array(replies):
    for reply in replies:
        reply.content["arrays"]["bias"] = record(START)["bias"]


def write_into_an_array(replies):
    for reply in replies:
        reply.content["arrays"]["bias"].data = record(START)["bias"].data


@pytest.mark.slow
@pytest.mark.parametrize("change", [drop_one, weigh_by_loss, replace_an_array, write_into_an_array])
def test_what_a_subclass_does_to_the_replies_counts(change):
    class Changing(new.FedAdam):
        def aggregate_train(self, server_round, replies):
            change(replies)
            return super().aggregate_train(server_round, replies)

    model, expected = run(Changing(), LOSSLESS)[0], run(Changing(), None)[0]
    assert_close(model, expected | {"bn.running_var": START["bn.running_var"] + 0.2})  # the optimiser leaves statistics alone
    assert run.result.evaluate_metrics_clientapp[2]["loss"] == pytest.approx(np.average(np.arange(5) ** 2, weights=range(1, 6)))


def test_a_strategy_from_scratch_with_its_own_signatures():
    class Scratch(new.Strategy):
        summary = configure_evaluate = aggregate_evaluate = lambda *_: None
        calls = 0

        def configure_train(self, server_round, arrays, config, grid, *, rate):
            self.calls += 1
            return [Message(RecordDict({"arrays": arrays, "config": config}), node, "train") for node in grid.get_node_ids()]

        def aggregate_train(self, server_round, replies, previous):
            return new.strategy_utils.aggregate_arrayrecords([reply.content for reply in replies], "num-examples"), None

        def start(self, driver, model, num_rounds):
            for number in range(1, num_rounds + 1):
                messages = self.configure_train(number, model, ConfigRecord(), driver, rate=0.1)
                model, _ = self.aggregate_train(number, driver.send_and_receive(messages), model)
            return new.Result(model)

    model, strategy = run(Scratch(), {}, factors={0: -10}, rounds=3)
    assert (distance(model), strategy.calls) == (pytest.approx(0.52, abs=0.05), 3)


def test_a_reply_on_which_the_users_code_raises_is_rejected():
    class Picky(Saving):
        def aggregate_train(self, server_round, replies):
            return super().aggregate_train(
                server_round, [r for r in replies if r.has_content() and r.content["metrics"]["node"] >= 0]
            )

    def spoil(strategy):
        aggregate = strategy.aggregate_train

        def spoilt(server_round, replies):
            replies = list(replies)
            replies[0].content["metrics"]["node"] = [0]
            return aggregate(server_round, replies)

        strategy.aggregate_train = spoilt
        return strategy

    _, strategy = run(Picky(), {}, wrap=spoil, rounds=1)
    assert [(len(report.kept), len(report.rejected), report.skipped) for report in strategy.reports] == [(4, 1, None)]


@pytest.mark.slow
def test_a_subclass_resumes_with_its_optimiser(tmp_path):
    class Mine(new.FedAvgM):
        pass

    def resumed(rounds, folder):
        table = {"downlink": "dense"}
        return run(Mine(server_momentum=0.5), table, rounds=rounds, wrap=lambda one: Checkpointed(one, tmp_path / folder))[0]

    resumed(1, "stopped")
    assert_close(resumed(3, "stopped"), resumed(3, "whole"), 0)


RULES = [
    lambda: new.FedMedian(),
    lambda: new.FedTrimmedAvg(beta=0.4),
    lambda: new.MultiKrum(num_malicious_nodes=4, num_nodes_to_select=7),
    lambda: new.Krum(num_malicious_nodes=4),
    lambda: old.FedMedian(**old_options(11)),
    lambda: old.Krum(num_malicious_clients=4, num_clients_to_keep=7, **old_options(11)),
]


@pytest.mark.slow
@pytest.mark.parametrize("make", RULES)
def test_a_robust_rule_withstands_as_many_attackers_as_before(make):
    attacked = {"factors": dict.fromkeys(range(4), -4), "nodes": 11, "rounds": 4}
    model, strategy = run(make(), {}, **attacked)
    assert distance(model) < 1.15 * distance(run(make(), None, **attacked)[0]) < 0.75
    assert not any(report.trimmed for report in strategy.reports)


NOT_DEFAULT = {
    **{"fraction_evaluate": 0.5, "min_evaluate_nodes": 3, "min_evaluate_clients": 3, "min_train_nodes": 7},
    **{"proximal_mu": 0.1, "server_learning_rate": 0.7, "server_momentum": 0.5, "eta": 0.2, "beta_1": 0.5, "beta_2": 0.6},
    **{"tau": 0.1, "beta": 0.3, "num_malicious_nodes": 1, "num_malicious_clients": 1, "num_nodes_to_select": 3},
    **{"num_clients_to_keep": 3, "client_learning_rate": 0.5, "q": 0.3, "accept_failures": False, "inplace": False},
    **{"min_completion_rate_fit": 0.9, "on_fit_config_fn": lambda number: {"number": number}, **old_options(7)},
}
NAMES = ["FedAvg", "FedProx", "FedAvgM", "FedAdam", "FedYogi", "FedAdagrad", "FedMedian", "FedTrimmedAvg", "Krum", "Bulyan"]
STOCK = [getattr(new, name) for name in (*NAMES, "MultiKrum", "QFedAvg")]
STOCK += [getattr(old, name) for name in (*NAMES, "FaultTolerantFedAvg")]


@pytest.mark.slow
@pytest.mark.parametrize("cls", STOCK, ids=lambda cls: f"{cls.__module__.split('.')[1]}.{cls.__name__}")
def test_every_stock_strategy_keeps_its_options(cls):
    options = {name: value for name, value in NOT_DEFAULT.items() if name in inspect.signature(cls).parameters}
    options |= {"to_keep": 0} if cls is old.Bulyan else {}
    expected = run(cls(**options), None, nodes=7)[0]
    del expected["bn.running_var"]  # our server optimisers leave statistics alone
    model = run(cls(**options), LOSSLESS, nodes=7)[0]
    if cls is old.Bulyan:  # its last choice is a tie, which Flower's random order of the results decides
        assert distance(model) == pytest.approx(distance(expected), rel=0.01)
    else:
        assert_close(model, expected, 1e-4)


def test_a_failure_skips_the_round_where_the_strategy_accepts_none():
    stock = old.FedAvg(accept_failures=False, **old_options())
    model, strategy = run(stock, {"policy": {"patience": 0}}, factors={0: np.nan}, rounds=1)
    assert strategy.reports[0].skipped
    assert_close(model, START, 0)


PRIVATE = [
    lambda norm: new.DifferentialPrivacyServerSideFixedClipping(new.FedAvg(), 0.0, norm, 5),
    lambda norm: old.DifferentialPrivacyServerSideFixedClipping(old.FedAvg(**old_options()), 0.0, norm, 5),
]


@pytest.mark.slow
@pytest.mark.parametrize("make", PRIVATE)
@pytest.mark.parametrize("norm", [5.0, 60.0])
def test_one_node_moves_a_private_mean_by_no_more_than_the_noise_allows_for(make, norm):
    def flat(factors):
        return np.concatenate(
            [w.ravel() for w in run(make(norm), {}, factors=factors, claims={0: 10**6}, rounds=1)[0].values()]
        )

    without = flat({0: 1e-9})
    for factor in (1, -0.9, -10):
        assert np.linalg.norm(flat({0: factor}) - without) <= 1.001 * norm / 5


@pytest.mark.slow
@pytest.mark.parametrize("make", PRIVATE)
def test_a_private_strategy_is_defended(make):
    assert distance(run(make(1e6), {}, factors={0: -10})[0]) < 0.8


@pytest.mark.parametrize(
    ("make", "table", "options", "words"),
    [
        (new.FedXgbBagging, {}, {}, "trees"),
        (lambda: new.FedAvg, {}, {}, "an instance"),
        (lambda: configured_strategy(Saving(), {}), {}, {}, "plugin already"),
        (lambda: Checkpointed(new.FedAvg(), "nowhere"), {}, {}, r"Checkpointed\(configured_strategy"),
        (Saving, {"strategy": "fed-median"}, {}, "robustcomp.strategy.*Saving"),
        (old.FedMedian, {}, {"evaluate_metrics_aggr_fn": max}, "evaluate_metrics_aggr_fn.*old API"),
        (Saving, {}, {"fraction_train": 0.5}, "fraction_train.*Saving"),
        (lambda: new.QFedAvg(0.1), {"strategy": {"rule": "median"}}, {}, "reads the replies' arrays"),
    ],
)
def test_what_cannot_work_gets_one_line(make, table, options, words):
    with pytest.raises(ConfigurationError, match=rf"\A.*{words}.*\Z"):
        run(make(), table, **options)


def test_the_result_is_a_fed_avg_with_the_default_defence_and_options_take_precedence():
    protected = configured_strategy(new.FedProx(proximal_mu=0.1), {})
    assert isinstance(protected, new.FedAvg) and isinstance(protected.defence, RobustCompressed)
    stock = new.FedMedian()
    assert (configured_strategy(stock, {}, fraction_train=0.5).fraction_train, stock.fraction_train) == (0.5, 1.0)


class Own(CompressedStrategy):
    """A user's rule, with a variable and a loop of its own."""

    rounds = 0

    def aggregate(self, round_, state):
        self.rounds += 1
        weights = [1 / len(round_)] * len(round_)
        return Outcome(round_.sum(weights), weights)

    def start(self, *args, **options):
        self.started = True
        return super().start(*args, **options)


def test_a_users_rule_in_the_run_config_keeps_its_loop_and_resumes_its_variables(tmp_path):
    table = {"strategy": f"{__name__}:Own"}
    run(new.FedProx(proximal_mu=0.1), table, rounds=1, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    _, strategy = run(new.FedProx(proximal_mu=0.1), table, rounds=3, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    assert (strategy.started, strategy.rounds) == (True, 3)


@pytest.mark.parametrize("api", PAIRS)
def test_the_run_config_can_name_another_of_flowers_strategies(api):
    expected, _ = run(new.FedMedian(), None)
    assert_close(run(PAIRS[api]()[0], {"strategy": "fed-median", "compressor": "identity", "downlink": "dense"})[0], expected)


def private_mean(sent, table=None, wrapper=new.DifferentialPrivacyClientSideFixedClipping, rounds=1, **options):
    """Return the flat model after ten nodes have added what ``sent(node)`` returns, unclipped; and the strategy."""
    start = {"w": np.zeros((2, 10), "f4"), "bn.running_mean": np.zeros(3, "f4")}
    config = flatten({"robustcomp": {"compressor": "identity", **(table or {})}})

    def unclipped(message, context, call_next):
        del message.content["config"]["clipping_norm"]
        return call_next(message, context)

    app = ClientApp(mods=[unclipped, configured_mod] if "Client" in wrapper.__name__ else [configured_mod])

    @app.train()
    def answer(message, context):
        message.content["config"] = ConfigRecord({"server-round": 1})
        moves, model = sent(context.node_config["partition-id"]), values(message.content["arrays"])
        arrays = record({name: (array + moves.get(name, 0)).astype("f4") for name, array in model.items()})
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 8})}), reply_to=message)

    strategy = configured_strategy(wrapper(new.FedAvg(fraction_evaluate=0.0), 0.0, 0.5, 10, **options), config)
    model = strategy.start(InProcessGrid(app, 10, run_config=config), record(start), num_rounds=rounds).arrays
    return np.concatenate([array.ravel() for array in values(model).values()]), strategy


@pytest.mark.slow
@pytest.mark.parametrize(
    "moves",
    [
        *({"w": length * np.eye(1, 20).reshape(2, 10)} for length in (0.1, 0.2, 0.3, 0.5, 9)),
        {"w": np.nan},
        {"bn.running_mean": 1e30},
    ],
)
def test_one_node_moves_a_private_mean_by_the_clipping_norm_at_most_where_all_norms_tie(moves):
    def mean(first):
        return private_mean(lambda node: {"w": 0.5 * np.eye(1, 20, node).reshape(2, 10)} if node else first)[0]

    assert np.linalg.norm(mean(moves) - mean({})) <= 1.001 * 0.5 / 10


def test_a_node_that_always_fails_neither_stops_a_private_run_nor_leaves_its_sample():
    _, strategy = private_mean(lambda node: {"w": 0.01 if node else np.nan}, rounds=6)
    assert [(report.skipped, len(report.rejected), len(report.kept)) for report in strategy.reports] == [(None, 1, 7)] * 6


def test_a_stock_optimiser_takes_its_own_step_from_the_packed_mean():
    expected, model = (run(new.FedAvgM(server_learning_rate=0.5, server_momentum=0.9), table)[0] for table in (None, LOSSLESS))
    assert_close(model, {"w": expected["w"]})
