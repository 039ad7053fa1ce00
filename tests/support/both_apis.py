"""One round of the same app on an awkward model, in the new API and in the old one."""

import numpy as np
from flwr.app import Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import parameters_to_ndarrays
from flwr.server import Server, ServerApp, ServerAppComponents, ServerConfig, SimpleClientManager

from flwr_robustcomp import configured_mod
from flwr_robustcomp.simulations import InProcessGrid, run_server_app
from tests.support.federation import noise, record, values

NODES = 5


def initial(dtype):
    weights = noise(0).astype(dtype)
    return {
        "weight": weights,
        "tied": weights.copy(),
        "frozen": noise(5, shape=(30, 20)).astype(dtype),
        "moment": np.full((3, 3), 0.04, dtype),
        "bn.running_var": np.full(8, 0.04, dtype),
        "steps": np.array([7]),
    }


def reply_of(model, node, reply):
    """Move a fifth of the way to the node's optimum, and halve what is positive. Node 0 goes three times as far back."""
    rate, dtype = -0.6 if node == 0 else 0.2, model["weight"].dtype
    weights = (model["weight"] + rate * (noise(1) + 0.3 * noise(2, node) - model["weight"])).astype(dtype)
    trained = model | {"weight": weights, "tied": weights, "moment": model["moment"] / 2, "steps": model["steps"] + 3}
    trained["bn.running_var"] = model["bn.running_var"] / 2
    if reply == "update":
        trained |= {name: model[name] - trained[name] for name in ("weight", "tied", "frozen", "moment")}
    return trained


def run_new(strategy, start, config, reply, **options):
    app = ClientApp(mods=[configured_mod])

    @app.train()
    def train(message, context):
        arrays = record(reply_of(values(message.content["arrays"]), context.node_config["partition-id"], reply))
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 8})}), reply_to=message)

    return values(strategy.start(InProcessGrid(app, NODES, run_config=config), record(start), num_rounds=1, **options).arrays)


def run_old(strategy, start, config, reply):
    class Client(NumPyClient):
        def __init__(self, node):
            self.node = node

        def fit(self, weights, config):
            return list(reply_of(dict(zip(start, weights, strict=True)), self.node, reply).values()), 8, {}

    app = ClientApp(lambda context: Client(context.node_config["partition-id"]).to_client(), mods=[configured_mod])
    grid, manager = InProcessGrid(app, NODES, run_config=config), SimpleClientManager()
    manager.partition_of = grid.partition_of
    server = Server(client_manager=manager, strategy=strategy)
    run_server_app(ServerApp(server_fn=lambda _: ServerAppComponents(server=server, config=ServerConfig(1))), grid)
    return dict(zip(start, parameters_to_ndarrays(server.parameters), strict=True))
