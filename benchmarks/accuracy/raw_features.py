"""scikit-learn models on unscaled features: the default beside FedAvg, on five nodes and a held-out quarter of the rows."""

from __future__ import annotations

import argparse
import copy
import warnings
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from sklearn import datasets
from sklearn.exceptions import ConvergenceWarning
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.model_selection import train_test_split

from flwr_robustcomp import Settings, configured_mod
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.runs.quiet import quiet_flower

NODES, ROUNDS, SEEDS = 5, 10, range(100, 110)
TABLES = {"FedAvg": None, "default": {}, "trim = 0": {"robustcomp.strategy.trim": 0}}


def score(estimator: Any, data: tuple[Any, Any], table: dict[str, Any] | None, seed: int) -> float:
    """Return the estimator's own score after federated training from zero; without a table, under FedAvg."""
    features, test_features, labels, test_labels = train_test_split(*data, random_state=seed)
    model, app = copy.deepcopy(estimator).fit(features, labels), ClientApp(mods=[] if table is None else [configured_mod])

    @app.train()
    def train(message: Message, context: Context) -> Message:
        share = slice(context.node_config["partition-id"], None, NODES)
        model.coef_, model.intercept_ = message.content["arrays"].to_numpy_ndarrays()
        model.fit(features[share], labels[share])
        arrays = ArrayRecord([model.coef_, np.atleast_1d(model.intercept_)])
        metrics = MetricRecord({"num-examples": len(labels[share])})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)

    make_strategy = FedAvg if table is None else Settings.from_run_config(table).make_strategy
    with InProcessGrid(app, NODES, run_config=table or {}) as grid, quiet_flower():
        strategy = make_strategy(fraction_evaluate=0.0)
        result = strategy.start(grid, ArrayRecord([0 * model.coef_, 0 * np.atleast_1d(model.intercept_)]), ROUNDS)
    model.coef_, model.intercept_ = result.arrays.to_numpy_ndarrays()
    return float(model.score(test_features, test_labels))


def main() -> None:
    """Print the mean scores."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with heart/")
    files = sorted((parser.parse_args().data / "heart").glob("processed.*.data"))
    heart = np.nan_to_num(np.vstack([np.genfromtxt(file, delimiter=",") for file in files]))
    warnings.simplefilter("ignore", ConvergenceWarning)
    logistic = LogisticRegression(max_iter=20, warm_start=True)
    for name, estimator, data in (
        ("heart, logistic", logistic, (heart[:, :10], heart[:, -1] > 0)),
        ("breast cancer, logistic", logistic, datasets.load_breast_cancer(return_X_y=True)),
        ("diabetes, ridge", Ridge(), datasets.load_diabetes(return_X_y=True, scaled=False)),
    ):
        means = {label: np.mean([score(estimator, data, table, seed) for seed in SEEDS]) for label, table in TABLES.items()}
        print(name, *(f"{label} {mean:.3f}" for label, mean in means.items()), sep=" | ")


if __name__ == "__main__":
    main()
