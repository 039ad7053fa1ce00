"""No node ends a run by making the app's aggregation code raise, and the app can still end it."""

import functools
import itertools
import random
import struct
import sys
import types

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp import exception as flower_exceptions
from flwr.serverapp.exception import AggregationError
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import ConfigurationError, QuorumError, configured_mod, configured_strategy
from flwr_robustcomp.simulations import InProcessGrid, run_server_app
from flwr_robustcomp.strategies.flower.guards import ends_run
from tests.support.federation import record

NODES = 5
ROUNDS = 3
PLACES = list(itertools.product(["new", "old"], ["train", "evaluate"], ["method", "metrics function"]))


class Enough(Exception):
    pass


class Converged(Enough):
    pass


class Implausible(RuntimeError):
    pass


class Failed(AggregationError):
    pass


COMPLAINTS = [Exception, RuntimeError, ValueError, OSError, struct.error, AggregationError, QuorumError, Implausible, Failed]
STOPS = [Enough, Converged, ConfigurationError, getattr(flower_exceptions, "PrivacyBudgetExhausted", Enough)]


def crash():
    raise OSError("the data are not mounted")


FAULTS = {"crash": crash, "huge": lambda: {"loss": 1e9}, "missing": dict}


def new_app(phase, hook, check, metrics_of, config):
    def answer(message, context):
        metrics = metrics_of(message.metadata.message_type, context, message.content["config"]["server-round"])
        content = RecordDict({"metrics": MetricRecord({"num-examples": 1, **metrics})})
        if message.metadata.message_type == "train":
            content["arrays"] = record({"w": message.content["arrays"]["w"].numpy() + 1})
        return Message(content, reply_to=message)

    def method(self, server_round, replies):
        check([reply.content["metrics"].get("loss") if reply.has_content() else None for reply in replies])
        return getattr(FedAvg, f"aggregate_{phase}")(self, server_round, replies)

    def function(contents, key):
        check([content["metrics"].get("loss") for content in contents])

    if hook == "method":
        own = type("Own", (FedAvg,), {f"aggregate_{phase}": method})()
    else:
        own = FedAvg(**{f"{phase}_metrics_aggr_fn": function})
    app = ClientApp(mods=[configured_mod])
    app.train()(answer)
    app.evaluate()(answer)
    strategy = configured_strategy(own, config)
    with InProcessGrid(app, NODES, run_config=config) as grid:
        strategy.start(grid, record({"w": np.zeros(4, np.float32)}), ROUNDS)
    return strategy


def old_app(phase, hook, check, metrics_of, config):
    name = "fit" if phase == "train" else phase

    class Client(NumPyClient):
        def __init__(self, context):
            self.node = context

        def fit(self, parameters, config):
            return [parameters[0] + 1], 1, self.metrics("train", config)

        def evaluate(self, parameters, config):
            return 1.0, 1, self.metrics("evaluate", config)

        def metrics(self, kind, config):
            return {f"own-{key}": value for key, value in metrics_of(kind, self.node, config["round"]).items()}

    def method(self, server_round, results, failures):
        check([result.metrics.get("own-loss") for _, result in results] + [None] * len(failures))
        return getattr(OldFedAvg, f"aggregate_{name}")(self, server_round, results, failures)

    def function(pairs):
        check([metrics.get("own-loss") for _, metrics in pairs])

    options = dict.fromkeys(["on_fit_config_fn", "on_evaluate_config_fn"], lambda number: {"round": number})
    options |= dict.fromkeys(["min_fit_clients", "min_evaluate_clients", "min_available_clients"], NODES)
    options["initial_parameters"] = ndarrays_to_parameters([np.zeros(4, np.float32)])
    if hook == "method":
        own = type("Own", (OldFedAvg,), {f"aggregate_{name}": method})(**options)
    else:
        own = OldFedAvg(**options, **{f"{name}_metrics_aggregation_fn": function})
    strategy = configured_strategy(own, config)
    server = ServerApp(server_fn=lambda context: ServerAppComponents(strategy=strategy, config=ServerConfig(ROUNDS)))
    client = ClientApp(lambda context: Client(context).to_client(), mods=[configured_mod])
    with InProcessGrid(client, NODES, run_config=config) as grid:
        run_server_app(server, grid)
    return strategy


def run(place, check, fault, faulty_round, trim=1):
    """Run an app that calls ``check`` with the losses, None for a missing one. Node 0 has the ``fault`` in one round."""
    api, phase, hook = place

    def metrics_of(kind, context, number):
        if (kind, context.node_config["partition-id"], number) == (phase, 0, faulty_round):
            return FAULTS[fault]()
        return {"loss": 1.0}

    app = new_app if api == "new" else old_app
    return app(phase, hook, check, metrics_of, {"robustcomp.strategy.trim": trim, "robustcomp.compressor": "identity"})


def complain(kind, losses):
    if any(loss != 1 for loss in losses):
        raise kind("a node is faulty")


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES, ids="-".join)
def test_a_faulty_node_costs_at_most_its_round(place):
    draw = random.Random(str(place))
    for fault, faulty_round in zip(FAULTS, draw.sample([1, 1, 2, 2], 3), strict=True):
        check = functools.partial(complain, draw.choice(COMPLAINTS))
        reports = run(place, check, fault, faulty_round, trim=draw.choice([0, 1])).reports
        assert len(reports) == ROUNDS
        assert {report.round_ for report in reports if report.skipped} <= {faulty_round}


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES, ids="-".join)
def test_the_app_ends_its_run_whatever_a_node_does(place):
    def stop(kind, calls, losses):
        calls.append(losses)
        raise kind("that will do")

    for fault, kind in zip(["crash", "missing"], random.Random(str(place)).sample(STOPS, 2), strict=True):
        calls = []
        with pytest.raises(kind, match="that will do"):
            run(place, functools.partial(stop, kind, calls), fault, 1)
        assert len(calls) == 1


@pytest.mark.parametrize("place", PLACES, ids="-".join)
def test_the_app_is_called_once_a_round_despite_an_incomplete_reply(place):
    calls = []
    reports = run(place, calls.append, "missing", 2).reports
    is_filled_in = place[1:] == ("train", "method")  # with the median, so that the node's update counts
    assert [losses.count(1.0) for losses in calls] == [NODES, NODES if is_filled_in else NODES - 1, NODES]
    assert not any(report.skipped for report in reports)


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES, ids="-".join)
def test_an_error_of_the_app_ends_the_run_with_its_model(place):
    def fail_from_second_call(losses):
        calls.append(losses)
        if len(calls) > 1:
            raise kind("the disk is full")

    calls, kind = [], random.Random(str(place)).choice(COMPLAINTS)
    with pytest.raises(kind, match="the disk is full") as caught:
        run(place, fail_from_second_call, "crash", faulty_round=None)
    (weights,) = caught.value.result.arrays.to_numpy_ndarrays()
    assert weights == pytest.approx(1 if place[1] == "train" else 2)
    assert len(calls) == 2


@pytest.mark.parametrize("phase", ["train", "evaluate"])
def test_the_log_shows_where_the_app_raised(phase, caplog):
    run(("new", phase, "method"), functools.partial(complain, RuntimeError), "crash" if phase == "train" else "huge", 1)
    assert "in complain" in caplog.text


def test_an_installed_app_is_told_from_a_library(monkeypatch):
    module = types.ModuleType("installed.errors")
    module.__file__ = np.__file__
    monkeypatch.setitem(sys.modules, module.__name__, module)
    error = type("Stop", (Exception,), {"__module__": module.__name__})()
    function = types.FunctionType(crash.__code__, {"__name__": "installed.server"})
    assert not ends_run(error, [FedAvg()])
    assert ends_run(error, [type("Own", (FedAvg,), {"__module__": "installed.server"})()])
    assert ends_run(error, [FedAvg(train_metrics_aggr_fn=functools.partial(function))])
