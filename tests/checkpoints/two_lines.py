"""An app with the two lines and a checkpoint, whose model tells by which settings and for how many rounds it was trained."""

import numpy as np
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Checkpointed, configured_mod, configured_strategy
from flwr_robustcomp.simulations import InProcessGrid
from tests.support.federation import record, values


class Killed(BaseException):
    """Ends a run as a signal would, without the handling that an exception gets."""


def client(ruined=()):
    """Return an app that adds the config's "lr" to each weight, and takes away 100 in the ``ruined`` rounds."""
    app = ClientApp(mods=[configured_mod])

    @app.train()
    def train(message, context):
        config = message.content["config"]
        step = -100.0 if config["server-round"] in ruined else config["lr"]
        model = {name: array + array.dtype.type(step) for name, array in values(message.content["arrays"]).items()}
        return Message(RecordDict({"arrays": record(model), "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

    return app


def weight(arrays):
    return float(values(arrays)["w"].mean())


def start(folder, rounds, *, stock=FedAvg, lr=1.0, run_config=None, dtype=np.float32, evaluate=None, ruined=(), **options):
    """Run on five nodes, and return the model's weight. The ``options`` are those of `Checkpointed`, and ``on_round``."""
    run_config = run_config or {}
    strategy = configured_strategy(stock(fraction_evaluate=0.0), run_config, on_round=options.pop("on_round", None))
    with InProcessGrid(client(ruined), 5, run_config=run_config) as grid:
        result = Checkpointed(strategy, folder, **options).start(
            grid, record({"w": np.zeros(16, dtype)}), rounds, train_config=ConfigRecord({"lr": lr}), evaluate_fn=evaluate
        )
    return weight(result.arrays)


def files(folder):
    return {
        path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.suffix != ".lock"
    }
