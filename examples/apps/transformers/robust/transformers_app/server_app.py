"""What the server does: some rounds of federated averaging, and a test of every round's model."""

from flwr.app import ArrayRecord, ConfigRecord, Context, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import configured_strategy
from transformers_app.task import load_data, make_model
from transformers_app.task import test as test_fn

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Train a model on the nodes' data."""
    config = context.run_config
    nodes = config["min-nodes"]
    sampling = {"fraction_evaluate": config["fraction-evaluate"], "min_train_nodes": nodes, "min_available_nodes": nodes}

    strategy = configured_strategy(FedAvg(**sampling), context.run_config)
    result = strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord(make_model(config["seed"]).state_dict()),
        train_config=ConfigRecord({"lr": config["learning-rate"]}),
        num_rounds=config["num-server-rounds"],
        evaluate_fn=global_evaluate,
    )
    final = result.evaluate_metrics_serverapp[config["num-server-rounds"]]
    print(f"accuracy after the last round: {final['accuracy']:.3f}")


def global_evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord:
    """Test the global model on all test reviews."""
    model = make_model()
    model.load_state_dict(arrays.to_torch_state_dict())
    _, testloader = load_data(partition_id=0, num_partitions=1)
    loss, accuracy = test_fn(model, testloader)
    return MetricRecord({"loss": loss, "accuracy": accuracy})
