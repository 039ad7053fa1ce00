from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.simulations import InProcessGrid, LocalGrid, RayGrid, Scenario, WorkerError, run_scenario
from flwr_robustcomp.simulations.app import CLIENT_APP, serve
from flwr_robustcomp.wire.flower import server_context
from tests.checkpoints.kit import Stopped
from tests.simulations import user_app
from tests.simulations.kit import SMALL, alive, digits, gone, small, snapshot, training_messages, until

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("warm_workers")]

# Payloads inside the message, beside the pickle, and in the object store: the three ways by which Arrays reach a worker.
SCENARIOS: dict[str, Scenario] = {
    "small": small(error_feedback=True, compressor="qsgd"),
    "large": small(
        problem={"name": "least-squares", "samples": 10, "dimension": 20_000}, compressor="identity", error_feedback=True
    ),
    "digits": digits(
        problem={"name": "digits", "hidden": 64}, granularity="array", attack="random-labels", compressor="identity"
    ),
    "page": small(problem={"name": "logistic-regression", "batch_size": 8}, page_probability=0.01),
}

_LOCAL = {"name": "classification", "hidden": 4, "training": "local", "batch_size": 16, "learning_rate": 0.3, "device": "cpu"}
_BY_ARRAY = {"granularity": "array", "error_feedback": True}
_BOTH_WAYS = {
    "problem": {"name": "digits", "hidden": 256},
    "strategy": {"name": "norm-threshold", "trim": "byzantine", "step_size": 0.4},
    "compressor": "drive",
    "error_feedback": True,
    "attack": "inner-product",
    "rounds": 4,
}

# Whatever draws at random or keeps state, on the nodes or on the server.
RUNS: dict[str, Scenario] = {
    "colluders": small(attack="under-threshold", compressor="qsgd", error_feedback=True),
    **{name: digits(attack=name, rounds=2) for name in ("search", "faint-backdoor", "boxed-backdoor", "neurotoxin")},
    "minibatches": small(
        problem={"name": "classification", "hidden": 300, "training": "minibatch", "batch_size": 5, "eval_examples": 8},
        compressor="arraywise",
        downlink="auto",
        attack="little-is-enough",
        strategy={"name": "robust-compressed", "trim": 2, "step_size": 0.1},
    ),
    "weak-dp": digits(attack="fang-trimmed-mean", strategy="weak-dp", rounds=2),
    "drive": digits(compressor={"name": "drive", "seed": 3}, **_BY_ARRAY),
    "low-rank": digits(compressor={"name": "low-rank", "rank": 2, "method": "power"}, **_BY_ARRAY),
    "rotated-quantizer": digits(compressor={"name": "rotated-quantizer", "levels": 4}, **_BY_ARRAY),
    "memory": digits(
        compressor="drive",
        error_feedback=True,
        strategy={
            "name": "robust-compressed",
            "trim": 1,
            "filters": "norm-clipping+over-time:multi-krum+fools-gold",
            "memory": 0.7,
        },
    ),
    "local epochs": small(
        problem={**_LOCAL, "partition": "dirichlet", "alpha": 0.5},
        attack="under-threshold",
        client_momentum=0.9,
        error_feedback=True,
    ),
    "sampled replicas": small(downlink="replica", sampled=5, **_BOTH_WAYS),
    "slow nodes": small(
        downlink="replica", asynchronous=True, node_seconds=[2.0, 1.0], node_mbit=1.0, **_BOTH_WAYS | {"compressor": "qsgd"}
    ),
    "trusted root": small(
        problem=_LOCAL,
        byzantine=6,
        compressor="drive",
        error_feedback=True,
        strategy={"name": "robust-compressed", "filters": "fl-trust"},
        root_samples=60,
        rounds=2,
    ),
    "fed-nl": small(
        nodes=7,
        byzantine=0,
        granularity="array",
        problem={"name": "ill-conditioned", "dimension": 8, "samples": 700, "condition": 100.0, "training": "hessian"},
        compressor={
            "name": "by-name",
            "patterns": "hessian",
            "matching": {"name": "top-k", "ratio": 0.2},
            "others": "identity",
        },
        strategy={"name": "fed-nl", "trim": 0, "filters": "norm", "curvature": 1e-4},
        downlink="auto",
    ),
}

OWN = "tests.simulations.user_app:client_app"


_CLOSE = RayGrid.close


@pytest.fixture(scope="module")
def idle_actors(ray: Any) -> list[Any]:
    return []


@pytest.fixture
def warm_workers(ray: Any, idle_actors: list[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    """Give a grid the actors of closed grids: a new process imports for seconds."""
    start = ray.actor.ActorClass.remote

    def remote(actor_class):
        while idle_actors:
            actor = idle_actors.pop()
            with suppress(ray.exceptions.RayActorError):  # a test has killed it
                ray.get(actor.ready.remote())
                return actor
        return start(actor_class)

    def close(grid):
        idle_actors.extend(grid._actors)
        grid._actors = []
        _CLOSE(grid)

    monkeypatch.setattr(ray.actor.ActorClass, "remote", remote)
    monkeypatch.setattr(RayGrid, "close", close)


def _query(grid: LocalGrid, order: str, nodes: list[int] | None = None) -> list[Message]:
    content = RecordDict({"config": ConfigRecord({"order": order})})
    return [grid.create_message(content, "query", node, "") for node in (nodes or grid.get_node_ids())]


@pytest.mark.parametrize(("name", "workers"), [("small", 1), ("small", 2), ("large", 2), ("digits", 2), ("page", 2)])
def test_replies_are_those_of_the_in_process_grid(name: str, workers: int) -> None:
    scenario = SCENARIOS[name]
    config = scenario.to_run_config()
    with (
        InProcessGrid(CLIENT_APP, 10, run_config=config) as here,
        RayGrid(CLIENT_APP, 10, num_workers=workers, run_config=config) as there,
    ):
        assert isinstance(there, Grid)
        assert there.partition_of == here.partition_of
        for round_ in (1, 2):
            expected = snapshot(here.send_and_receive(training_messages(scenario, here, round_)))
            assert snapshot(there.send_and_receive(training_messages(scenario, there, round_))) == expected
        assert not any("error" in reply for reply in expected)


@pytest.mark.parametrize(("name", "workers"), [*((name, 2) for name in RUNS), ("sampled replicas", 1)])
def test_the_curve_does_not_depend_on_the_engine(name: str, workers: int) -> None:
    records = run_scenario(RUNS[name], engine="ray", num_workers=workers)
    assert records == run_scenario(RUNS[name])
    assert not any(record["rejected"] for record in records[1:])


def test_a_run_may_change_its_engine_at_a_checkpoint(tmp_path: Path) -> None:
    scenario = small(error_feedback=True, compressor={"name": "top-k", "k": 2}, rounds=6)

    def run_until(last: int, **options: Any) -> None:
        def observe(record: RoundRecord) -> None:
            if record["round"] == last:
                raise Stopped

        with pytest.raises(Stopped):
            run_scenario(scenario, checkpoint=tmp_path, observe=observe, **options)

    run_until(3, engine="ray", num_workers=2)
    run_until(4)
    assert run_scenario(scenario, checkpoint=tmp_path, engine="ray", num_workers=1) == run_scenario(scenario)


@pytest.fixture
def own(warm_workers: None) -> Iterator[RayGrid]:
    """Somebody's app on two workers."""
    with RayGrid(OWN, 5, num_workers=2) as grid:
        yield grid


def test_push_then_pull_each_reply_once(own: RayGrid) -> None:
    messages = _query(own, "partition")
    ids = list(own.push_messages(messages))
    assert len(set(ids)) == 5
    replies: list[Message] = []

    def all_came() -> bool:
        replies.extend(own.pull_messages([*ids, "unknown"]))
        return len(replies) >= 5

    assert until(all_came)
    assert sorted(int(str(reply.content["metrics"]["partition"])) for reply in replies) == [0, 1, 2, 3, 4]
    assert sorted(str(reply.metadata.reply_to_message_id) for reply in replies) == sorted(ids)
    assert list(own.pull_messages(ids)) == []
    assert list(own.send_and_receive([])) == []


def _count_with(replies: list[Message], more: Iterable[Message]) -> int:
    """Append the replies that came; return how many there are then."""
    replies.extend(more)
    return len(replies)


def test_without_ids_all_replies_are_pulled(own: RayGrid) -> None:
    ids = list(own.push_messages(_query(own, "partition")))
    replies: list[Message] = []
    assert until(lambda: _count_with(replies, own.pull_messages()) >= 5)
    assert sorted(str(reply.metadata.reply_to_message_id) for reply in replies) == sorted(ids)
    assert list(own.pull_messages()) == []


@pytest.mark.parametrize("order", ["raise", "exit", "partition"])
def test_errors_are_those_of_the_in_process_grid(own: RayGrid, order: str) -> None:
    with InProcessGrid(OWN, 5) as here:
        expected = snapshot(here.send_and_receive(_query(here, order)))
    assert snapshot(own.send_and_receive(_query(own, order))) == expected


def test_a_message_to_nobody_is_an_error_reply(own: RayGrid) -> None:
    known, nobody = next(iter(own.get_node_ids())), 99
    first, second = sorted(own.send_and_receive(_query(own, "partition", [known, nobody])), key=lambda r: r.has_error())
    assert first.content["metrics"]["partition"] == 0
    assert second.metadata.src_node_id == nobody
    assert second.has_error()


def test_an_unchanged_user_app_runs(own: RayGrid) -> None:
    finals = []
    with InProcessGrid(OWN, 5, run_config={"rounds": 3}) as here:
        for grid in (here, own):
            context = server_context(grid.run.run_id, {"rounds": 3})
            user_app.server_app(grid, context)
            finals.append(context.state.array_records["final"].to_numpy_ndarrays()[0])
            assert context.state["metrics"]["rounds"] == pytest.approx(3)  # what a node counted: state persists
    np.testing.assert_allclose(finals[1], finals[0])
    assert np.isfinite(finals[0]).all()


def test_a_worker_that_dies_never_passes_for_faulty_nodes() -> None:
    with RayGrid(user_app.client_app, 5, num_workers=2) as grid:
        states = grid.node_states()
        for call in (
            lambda: grid.send_and_receive(_query(grid, "die")),
            lambda: grid.send_and_receive(_query(grid, "partition")),
            grid.node_states,
            lambda: grid.restore_node_states(states),
        ):
            with pytest.raises(WorkerError, match=r"^a Ray worker failed: [^\n]+$"):
                call()


@pytest.mark.parametrize("strategy", [SMALL["strategy"], {"name": "fed-avg"}], ids=["packed", "hosted"])
def test_a_run_records_no_round_after_its_worker_died(ray: Any, strategy) -> None:
    scenario, seen = small(strategy=strategy), []
    with RayGrid(CLIENT_APP, 10, num_workers=2, run_config=scenario.to_run_config()) as grid:

        def observe(record: RoundRecord) -> None:
            seen.append(record["round"])
            if record["round"] == 2:
                with suppress(ray.exceptions.RayActorError):
                    ray.get(grid._actors[1].__ray_call__.remote(lambda self: os._exit(1)))

        with pytest.raises(WorkerError):
            serve(grid, server_context(grid.run.run_id, grid.run_config), observe)
    assert seen == [0, 1, 2]


def test_a_reply_that_came_with_another_is_still_announced(own: RayGrid) -> None:
    first, _, third, *_ = own.push_messages(_query(own, "partition"))
    assert until(lambda: bool(own.pull_messages([first])))
    assert own.wait_for_any([third], None)
    assert len(list(own.pull_messages([third]))) == 1
    assert not own.wait_for_any([third], None)


def test_a_timeout_brings_what_has_come_and_the_rest_can_be_pulled(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(RayGrid, "close", _CLOSE)
    app = ClientApp()
    gate = tmp_path / "go"

    @app.query()
    def query(message: Message, context: Context) -> Message:
        from tests.simulations.kit import until

        if context.node_config["partition-id"] == 0:
            until(gate.exists)
        return Message(RecordDict({"metrics": MetricRecord({"pid": os.getpid()})}), reply_to=message)

    with RayGrid(app, 2, num_workers=9) as grid:
        assert len(grid._actors) == 2  # no more workers than nodes
        slow, fast = grid.get_node_ids()
        ids = list(grid.push_messages(_query(grid, "")))
        found: list[Message] = []
        assert until(lambda: _count_with(found, grid.pull_messages(ids)) == 1)
        assert found[0].metadata.src_node_id == fast
        assert list(grid.send_and_receive(_query(grid, "", [slow]), timeout=0.2)) == []
        gate.touch()
        assert until(lambda: _count_with(found, grid.pull_messages(ids)) == 2)
        workers = {int(str(reply.content["metrics"]["pid"])) for reply in found}
        assert len(workers) == 2
        assert alive(workers) == workers
    assert not gone(workers), "close left workers running"


def test_an_app_that_cannot_be_loaded_is_a_configuration_error(monkeypatch) -> None:
    monkeypatch.undo()  # a new process
    name = "no_such_module_here:app"
    with pytest.raises(ConfigurationError, match=f"client_app must load on Ray's workers, got '{name}'.*No module") as caught:
        RayGrid(name, 2, num_workers=1)
    assert "\n" not in str(caught.value)


def test_at_least_one_worker() -> None:
    with pytest.raises(ConfigurationError, match="num_workers must be at least 1, got 0"):
        RayGrid(OWN, 2, num_workers=0)


@pytest.mark.usefixtures("sleepless_loop")
def test_flowers_own_loop_does_not_sleep_while_the_workers_train():
    with RayGrid(user_app.client_app, 2, num_workers=1) as grid:
        result = FedAvg(fraction_evaluate=0.0).start(grid, ArrayRecord([np.zeros(3)]), 2)
    assert result.train_metrics_clientapp[2]["rounds"] == pytest.approx(2)
