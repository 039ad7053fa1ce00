"""The ServerApp: federated averaging from pretrained weights, tested on held-out texts."""

import torch
from flwr.app import ArrayRecord, Context, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import configured_strategy
from minilm_app import task

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Fine-tune the model on the nodes' data."""
    config = context.run_config
    rounds, nodes = config["num-server-rounds"], config["min-nodes"]
    torch.manual_seed(config["seed"])
    model = task.Classifier(config["model"], config["data"], config["max-tokens"])
    model.initialise_head()
    examples = task.load_data(config["data"], train=False)
    rows = torch.randperm(len(examples))[: config["test-examples"]]

    def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord | None:
        if (rounds - server_round) % config["evaluate-every"]:
            return None
        model.load_state_dict(arrays.to_torch_state_dict())
        loss, accuracy = task.test(model, [examples[row] for row in rows])
        return MetricRecord({"loss": loss, "accuracy": accuracy})

    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=nodes, min_available_nodes=nodes)
    strategy = configured_strategy(strategy, config)
    result = strategy.start(grid=grid, initial_arrays=ArrayRecord(model.state_dict()), num_rounds=rounds, evaluate_fn=evaluate)
    print(f"accuracy after the last round: {result.evaluate_metrics_serverapp[rounds]['accuracy']:.3f}")
