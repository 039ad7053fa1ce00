"""On a real SuperLink, the command that a finding prints takes the run back, and the nodes' replicas follow."""

import re

import pytest

from benchmarks.harness.deployment.superlink import Deployment
from tests.simulations.kit import nothing_left_running
from tests.support.rollback_advice import follow

pytestmark = pytest.mark.deployment

PROJECT = """
[project]
name = "back"
version = "1.0.0"
[tool.flwr.app]
publisher = "flwr-robustcomp"
components = { serverapp = "back:server", clientapp = "back:client" }
config = { folder = "", robustcomp.strategy.trim = 0 }
"""

APP = """
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr_robustcomp import Checkpointed, configured_mod, configured_strategy

client = ClientApp(mods=[configured_mod])
server = ServerApp()
START, GOAL = np.random.default_rng(0).normal(size=(2, 300, 300)).astype(np.float32)

def distance(arrays):
    return float(np.linalg.norm(arrays["0"].numpy() - GOAL) / np.linalg.norm(START - GOAL))

@client.train()
def train(message, context):
    weights = message.content["arrays"]["0"].numpy()
    rate = -1000 if context.node_config["breaks"] and message.content["config"]["server-round"] == 3 else 0.2
    metrics = MetricRecord({"num-examples": 1, "received": distance(message.content["arrays"])})
    content = {"arrays": ArrayRecord([weights + rate * (GOAL - weights)]), "metrics": metrics}
    return Message(RecordDict(content), reply_to=message)

@server.main()
def main(grid, context):
    strategy = configured_strategy(FedAvg(fraction_evaluate=0.0, min_train_nodes=3, min_available_nodes=3), context.run_config)
    result = Checkpointed(strategy, context.run_config["folder"], keep=2).start(grid, ArrayRecord([START]), 4)
    received = [result.train_metrics_clientapp[round_]["received"] for round_ in (3, 4)]
    print("outcome", len(strategy.reports[-1].kept), *received, distance(result.arrays), flush=True)
"""


def test_a_deployment_goes_back_without_its_broken_site(tmp_path):
    (app := tmp_path / "back").mkdir()
    (app / "pyproject.toml").write_text(PROJECT)
    (app / "back.py").write_text(APP)

    def train():
        run = deployment.run(app, {"folder": str(tmp_path / "checkpoints")})
        run.finish()
        return run.log, [*map(float, re.search("outcome (.*)", run.log)[1].split())]

    with nothing_left_running(tmp_path), Deployment(tmp_path, warm=True) as deployment:
        ids = deployment.register("first", "second", "broken")
        for name in ids:
            deployment.supernode(name, {"breaks": name == "broken"})
        log, (nodes, *_, ruined) = train()
        assert nodes == 3 and ruined > 10 and f"--to 2 --without {ids['broken']}" in log
        follow(log)
        assert train()[1] == pytest.approx([2, 0.8**2, 0.8**3, 0.8**4], abs=0.05)
