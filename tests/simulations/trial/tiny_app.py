"""A small Flower app with ordinary bad habits: module state, relative paths, prints, and files that it leaves behind."""

from flwr_robustcomp.simulations import run_scenario
from flwr_robustcomp.simulations.apps.run import resolve
from flwr_robustcomp.simulations.scenario import Scenario

MANIFEST = """[project]
name = "tiny"
dependencies = ["flwr"]

[tool.flwr.app.components]
serverapp = "tiny.server:app"
clientapp = "tiny.client:app"

[tool.flwr.app.config]
rounds = 3
"""

TASK = """import os
import numpy as np

os.mkdir("outputs")
TARGET = np.loadtxt("data/target.txt")
STEPS, LOSSES = {}, {}

def fit(weights, node, mu):
    print("training")
    STEPS[node] = STEPS.get(node, 0) + 1
    optimum = TARGET + 0.3 * np.random.default_rng(node).normal(size=TARGET.shape)
    return [weights[0] + (optimum - weights[0]) / (1 + mu + STEPS[node])]

def loss(weights, node=0):
    LOSSES[node] = float(np.mean((weights[0] - TARGET) ** 2)) * (1 + node**2)
    return LOSSES[node]
"""

CLIENT = """from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from tiny import task

app = ClientApp()

@app.train()
def train(message, context):
    node, mu = context.node_config["partition-id"], message.content["config"].get("proximal-mu", 0)
    arrays = ArrayRecord(task.fit(message.content["arrays"].to_numpy_ndarrays(), node, mu))
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 10 + node})}), reply_to=message)

@app.evaluate()
def evaluate(message, context):
    node = context.node_config["partition-id"]
    metrics = {"loss": task.loss(message.content["arrays"].to_numpy_ndarrays(), node), "num-examples": 10 + node}
    return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)
"""

SERVER = """from flwr.app import *
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import *
from tiny import task

app = ServerApp()

@app.main()
def main(grid, context):
    strategy = FedAvg()
    result = strategy.start(grid, ArrayRecord([0 * task.TARGET]), context.run_config["rounds"], evaluate_fn=None)
    task.np.save("model.npy", result.arrays.to_numpy_ndarrays())
"""

OLD_CLIENT = """from flwr.client import ClientApp, NumPyClient
from tiny import task

class Client(NumPyClient):
    def __init__(self, node):
        self.node = node

    def fit(self, weights, config):
        return task.fit(weights, self.node, config.get("proximal_mu", 0)), 10 + self.node, {}

    def evaluate(self, weights, config):
        return task.loss(weights, self.node), 10 + self.node, {"node": self.node}

app = ClientApp(lambda context: Client(context.node_config["partition-id"]).to_client())
"""

OLD_SERVER = """from flwr.common import ndarrays_to_parameters
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import *
from tiny import task

def server_fn(context):
    strategy = FedAvg(
        initial_parameters=ndarrays_to_parameters([0 * task.TARGET]),
        evaluate_fn=lambda number, weights, config: task.np.save("model.npy", weights),
        evaluate_metrics_aggregation_fn=lambda pairs: {"total": sum(size * metrics["node"] for size, metrics in pairs)},
    )
    return ServerAppComponents(strategy=strategy, config=ServerConfig(context.run_config["rounds"]))

app = ServerApp(server_fn=server_fn)
"""


def write_app(parent, changes=None, *, old=False):
    files = {
        "pyproject.toml": MANIFEST,
        "data/target.txt": " ".join(str(i % 7 - 2.5) for i in range(512)),
        "model.npy": "the user's model",
        "tiny/__init__.py": "",
        "tiny/task.py": TASK,
        "tiny/client.py": OLD_CLIENT if old else CLIENT,
        "tiny/server.py": OLD_SERVER if old else SERVER,
    }
    for name, text in files.items():
        path, changed = parent / "tiny" / name, text
        for before, after in (changes or {}).items():
            changed = changed.replace(before, after)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(changed.encode())
    return parent / "tiny"


def run(folder, **fields):
    return run_scenario(Scenario.parse(resolve({"app": str(folder), "nodes": 5, "strategy": "app", **fields})))


def losses(records):
    return [record["nodes.loss"] for record in records[1:]]
