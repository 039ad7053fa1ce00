"""Every command as installed, with no fork of the harness: `robustcomp supernode` beside `flower-supernode`."""

from __future__ import annotations

import json
import os
import signal
from types import SimpleNamespace

import pytest

from benchmarks.harness.deployment.superlink import SUPERNODES, Deployment, wait_for
from benchmarks.harness.processes import Family
from tests.simulations.kit import gone, nothing_left_running

pytestmark = pytest.mark.deployment

ROUNDS, QUERIES = 2, 4

PROJECT = """
[project]
name = "both"
version = "1.0.0"
[tool.flwr.app]
publisher = "flwr-robustcomp"
components = { serverapp = "both:server", clientapp = "both:client" }
config = { file = "", robustcomp.strategy.trim = 0 }
"""

APP = f"""
import json, os, sys, time
import numpy as np
import numpy.random  # so that the template has the generator
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr_robustcomp import configured_mod

client = ClientApp(mods=[configured_mod])
server = ServerApp()
LOADED_IN = os.getpid()

@client.train()
def train(message, context):
    weights = message.content["arrays"]["0"].numpy()
    content = {{"arrays": ArrayRecord([(weights + 1) / 2]), "metrics": MetricRecord({{"num-examples": 1}})}}
    return Message(RecordDict(content), reply_to=message)

@client.query()
def query(message, context):
    from flwr.supercore.differential_privacy import add_gaussian_noise_inplace
    from flwr.supercore.exit import add_exit_handler

    add_exit_handler(lambda: time.sleep(1))  # runs between the reply and the saving, as on a slower machine
    count = int(context.state["large"]["0"].numpy()[0]) + 1 if "large" in context.state else 1
    context.state["large"] = ArrayRecord([np.full(45_000_000, count, np.uint8)])
    add_gaussian_noise_inplace(noise := [np.zeros(1)], 1.0)
    facts = dict(count=count, noise=float(noise[0][0]), pid=os.getpid(), loaded_in=LOADED_IN, torch="torch" in sys.modules)
    return Message(RecordDict({{"facts": ConfigRecord(facts | {{"forked": os.getsid(0) == os.getpid()}})}}), reply_to=message)

@server.main()
def main(grid, context):
    from flwr_robustcomp import configured_strategy

    strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), context.run_config)
    result = strategy.start(grid, ArrayRecord([np.zeros((100, 100), np.float32)]), {ROUNDS})
    outcome = {{"mean": float(result.arrays["0"].numpy().mean()), "kept": [len(report.kept) for report in strategy.reports]}}
    outcome["facts"], node = [], int(open(context.run_config["file"]).read())
    for _ in range({QUERIES}):
        ids = grid.push_messages([Message(RecordDict(), node, "query")])
        while not (replies := list(grid.pull_messages(ids))):
            time.sleep(0.05)
        outcome["facts"].append(dict(replies[0].content["facts"]))
    print("outcome", json.dumps(outcome), flush=True)
"""


@pytest.fixture(scope="module")
def outcome(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cold")
    (app := folder / "both").mkdir()
    (app / "pyproject.toml").write_text(PROJECT)
    (app / "both.py").write_text(APP)
    with nothing_left_running(folder), Deployment(folder / "deployment") as deployment:
        (folder / "node").write_text(str(deployment.register(*SUPERNODES)["robustcomp"]))
        nodes = {kind: deployment.supernode(kind, {}, home=kind, kind=kind) for kind in SUPERNODES}
        wait_for(lambda: all(node.connected for node in nodes.values()), "the SuperNodes")
        run = deployment.run(app, {"file": str(folder / "node")})
        run.finish()
        assert "outcome {" in run.log, run.log
        ours = [process.pid for process in Family(f"FLWR_HOME={deployment.folder / 'robustcomp'}").living()]
        (private,) = deployment.scratch.glob("robustcomp-node-*")
        for node in nodes.values():
            os.kill(node.process.pid, signal.SIGTERM)
        return SimpleNamespace(
            **json.loads(run.log.partition("outcome ")[2].splitlines()[0]),
            statuses=[node.process.wait(60) for node in nodes.values()],
            survivors=gone(ours),
            has_folder=private.exists(),
            log=nodes["robustcomp"].log,
        )


def test_the_plugin_trains_on_both_kinds_of_node(outcome):
    assert outcome.kept == [2] * ROUNDS
    assert outcome.mean == pytest.approx(1 - 0.5**ROUNDS, abs=0.05)


def test_each_message_has_a_fork_that_loads_the_app_and_no_torch(outcome):
    assert len({facts["pid"] for facts in outcome.facts}) == QUERIES
    assert all(facts["forked"] and facts["loaded_in"] == facts["pid"] and not facts["torch"] for facts in outcome.facts)
    assert "starts cold" not in outcome.log and "start cold" not in outcome.log


def test_each_message_has_new_privacy_noise(outcome):
    assert len({facts["noise"] for facts in outcome.facts}) == QUERIES


def test_a_large_context_loses_no_update(outcome):
    assert [facts["count"] for facts in outcome.facts] == list(range(1, QUERIES + 1))


def test_the_node_ends_as_flowers_does_and_leaves_nothing(outcome):
    assert outcome.statuses == [0, 0]
    assert not outcome.survivors and not outcome.has_folder
