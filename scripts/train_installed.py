"""Train a linear model below one bit with whichever package is installed. `scripts.wheels` runs this outside the clone."""

from __future__ import annotations

import logging
import sys

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

import flwr_robustcomp
from flwr_robustcomp import configured_mod, configured_strategy, kernels
from flwr_robustcomp.simulations import InProcessGrid

_NODES = 5
_INPUTS = np.random.default_rng(0).normal(size=(512, 8)).astype(np.float32)
_START = np.random.default_rng(1).normal(size=(512, 512)).astype(np.float32)

app = ClientApp(mods=[configured_mod])


@app.train()
def train(message: Message, context: Context) -> Message:
    """Take a gradient step towards outputs of zero."""
    (weights,) = message.content.array_records["arrays"].to_numpy_ndarrays()
    trained = weights - 0.0005 * weights @ _INPUTS @ _INPUTS.T
    return Message(
        RecordDict({"arrays": ArrayRecord([trained]), "metrics": MetricRecord({"num-examples": 8})}), reply_to=message
    )


def main() -> None:
    """Print the result, and fail unless the error has fallen and the replies took under half a bit per weight."""
    logging.getLogger("flwr").setLevel(logging.ERROR)
    config = {"robustcomp.bits": "auto"}
    strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), config)
    with InProcessGrid(app, _NODES, run_config=config) as grid:
        (weights,) = strategy.start(grid, ArrayRecord([_START]), num_rounds=10).arrays.to_numpy_ndarrays()
    error = np.linalg.norm(weights @ _INPUTS) / np.linalg.norm(_START @ _INPUTS)
    bits = 8 * strategy.reports[-1].bytes_received / (_NODES * _START.size)
    print(f"{flwr_robustcomp.__file__}, with the kernels {', '.join(kernels.available())}")
    print(f"{error:.0%} of the error is left, at {bits:.2f} bits per weight")
    if not (error < 0.5 and bits < 0.5):
        sys.exit("the package did not train below one bit")


if __name__ == "__main__":
    main()
