"""What the server does: some rounds of federated averaging, and a test of every round's model."""

from flwr.app import ArrayRecord, ConfigRecord, Context, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import configured_strategy
from jax_app.task import arrays_of, initial_params, load_data, with_arrays
from jax_app.task import test as test_fn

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
        initial_arrays=ArrayRecord(arrays_of(initial_params(config["seed"]))),
        train_config=ConfigRecord({"lr": config["learning-rate"]}),
        num_rounds=config["num-server-rounds"],
        evaluate_fn=global_evaluate,
    )
    final = result.evaluate_metrics_serverapp[config["num-server-rounds"]]
    print(f"accuracy after the last round: {final['accuracy']:.3f}")


def global_evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord:
    """Test the global model on all test images."""
    params = with_arrays(initial_params(), arrays.to_numpy_ndarrays())
    _, _, images, labels = load_data(partition_id=0, num_partitions=1)
    loss, accuracy = test_fn(params, images, labels)
    return MetricRecord({"loss": loss, "accuracy": accuracy})
