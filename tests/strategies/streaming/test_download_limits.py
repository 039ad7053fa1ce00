"""In a deployment no reply is downloaded beyond its limit, whoever sends the round's messages."""

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.serverapp.strategy import FedAvg, Strategy

from flwr_robustcomp import configured_mod, configured_strategy
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.wire.flower import addressed, announced, envelope, private_copy
from flwr_robustcomp.wire.flower.grids import PassingGrid
from tests.support.apps import app
from tests.wire.flower.superlink import Superlink

NODES, LARGE = (11, 12, 13, 14, 15, 16), 16
MODEL = ArrayRecord([np.ones(2048, "f")])
CLIENT = app(lambda model: {name: w / 2 for name, w in model.items()}, [configured_mod])
MIB = 1 << 20
SIZE = 12 * MIB
"""The bytes of the large node's replies, three times the limit of `SMALL`."""
SMALL = {"robustcomp.policy.models_per_reply": 2}


@pytest.fixture(scope="module")
def ballast():
    return {str(i): ConfigRecord({"x": bytes([i]) * (MIB // 4)}) for i in range(4 * SIZE // MIB)}


@pytest.fixture
def link():
    return Superlink()


@pytest.fixture
def grid(link, ballast):
    contexts = {node: Context(1, node, {}, RecordDict(), {}) for node in NODES}

    def push(messages):
        messages = list(messages)
        for message in messages:
            metadata = envelope(message, message.object_id)
            if metadata.dst_node_id == LARGE:
                link.announce(Message(RecordDict(ballast), reply_to=message))
            else:
                link.announce(CLIENT(addressed(private_copy(message.content), metadata), contexts[metadata.dst_node_id]))
        return [message.metadata.message_id for message in messages]

    grid = link.grid()
    vars(grid).update(push_messages=push, get_node_ids=lambda: NODES, get_nodes=list)
    return grid


class OwnExchange(PassingGrid):
    def send_and_receive(self, messages, *, timeout=None):
        return list(self._grid.send_and_receive(messages, timeout=timeout))


def own_loop(strategy, configured_on, exchange):
    strategy.aggregate_train(1, exchange(strategy.configure_train(1, MODEL, ConfigRecord(), configured_on)))


def pull_all(grid, messages):
    grid.push_messages(messages)
    return [*grid.pull_messages(), *grid.pull_messages()]


RUNS = {
    "start": lambda strategy, grid: strategy.start(grid, MODEL, 1),
    "wrapper's start": lambda strategy, grid: Strategy.start(strategy, grid, MODEL, 1),
    "wrapped grid": lambda strategy, grid: strategy.start(PassingGrid(grid), MODEL, 1),
    "own exchange": lambda strategy, grid: strategy.start(OwnExchange(grid), MODEL, 1),
    "own loop": lambda strategy, grid: own_loop(strategy, grid, grid.send_and_receive),
    "past begin": lambda strategy, grid: own_loop(strategy, strategy.begin(grid), grid.send_and_receive),
    "pulls all": lambda strategy, grid: own_loop(strategy, grid, lambda messages: pull_all(grid, messages)),
}


@pytest.mark.slow
@pytest.mark.parametrize("run", RUNS)
def test_a_large_reply_is_cut_off(run, grid, link):
    strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), SMALL)
    RUNS[run](strategy, grid)
    (report,) = strategy.reports
    assert [rejection.node_id for rejection in report.rejected] == [LARGE]
    assert len(report.kept) + len(report.trimmed) == len(NODES) - 1
    assert link.sent < 0.75 * SIZE


@pytest.mark.slow
def test_the_apps_own_message_has_no_limit(grid, ballast):
    RUNS["own loop"](configured_strategy(FedAvg(), SMALL), grid)
    (reply,) = grid.send_and_receive([Message(RecordDict(), LARGE, "train")])
    assert reply.content.keys() == ballast.keys()


def test_a_changed_flower_is_refused_before_anything_is_sent(grid, monkeypatch):
    monkeypatch.setattr(announced, "_CLIENTS", ("_renamed",))
    grid.push_messages = lambda _: pytest.fail("a message was sent")
    with pytest.raises(ConfigurationError, match="require_download_limits"):
        configured_strategy(FedAvg(), {}).start(grid, MODEL, 1)
