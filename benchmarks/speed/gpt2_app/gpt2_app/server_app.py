"""The server averages, and tests the first model and the last."""

import torch
from flwr.app import ArrayRecord, Context
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from gpt2_app.task import TEST, load_batches, load_model

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Train, and print the test loss."""
    config = context.run_config
    name, nodes = config["model"], config["min-nodes"]
    first = ArrayRecord(load_model(name).transformer.state_dict())
    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=nodes, min_available_nodes=nodes)
    last = strategy.start(grid, first, config["num-server-rounds"], evaluate_fn=global_evaluate).arrays
    text = load_batches(name, TEST).flatten(0, 1)
    with torch.no_grad():
        before, after = (load_model(name, arrays)(text, labels=text).loss for arrays in (first, last))
    print(f"loss after the last round: {after:.3f}, from {before:.3f}")


def global_evaluate(server_round: int, arrays: ArrayRecord) -> None:
    """Test nothing between the rounds."""
