"""A NumPy app that closes a fifth of the way to a goal in each round, and stands still wherever a test asks it to."""

import time
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import configured_mod

client = ClientApp(mods=[configured_mod])
server = ServerApp()
START, GOAL = np.random.default_rng(0).normal(size=(2, 300, 300)).astype(np.float32)


def distance(arrays):
    return float(np.linalg.norm(arrays["0"].numpy() - GOAL) / np.linalg.norm(START - GOAL))


def hold(context, moment, round_):
    pause = Path(context.run_config["folder"], f"{moment}-{round_}")
    while pause.exists():
        pause.with_suffix(f".{context.node_config.get('site', 'server')}").touch()
        time.sleep(0.05)


@client.train()
def train(message, context):
    round_, arrays = message.content["config"]["server-round"], message.content["arrays"]
    hold(context, "training", round_)
    rate = -1000 if context.node_config["site"] == "third" and round_ == context.run_config["breaks"] else 0.2
    weights = arrays["0"].numpy()
    content = {"arrays": ArrayRecord([weights + rate * (GOAL - weights)]), "metrics": MetricRecord({"num-examples": 1})}
    return Message(RecordDict(content), reply_to=message)


@client.evaluate()
def evaluate(message, context):
    hold(context, "evaluation", message.content["config"]["server-round"])
    metrics = MetricRecord({"num-examples": 1, "received": distance(message.content["arrays"])})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


@server.main()
def main(grid, context):
    from flwr_robustcomp import Checkpointed, configured_strategy
    from flwr_robustcomp.observers import Recorder

    def measure(round_, arrays):
        hold(context, "pause", round_)
        return MetricRecord({"loss": distance(arrays)})

    folder = Path(context.run_config["folder"])
    recorder = Recorder(folder / "records", metric="loss")
    fed_avg = FedAvg(fraction_evaluate=context.run_config["evaluates"], min_train_nodes=3, min_available_nodes=3)
    strategy = configured_strategy(fed_avg, context.run_config, on_round=recorder)
    rounds = context.run_config["rounds"]
    Checkpointed(strategy, folder / "checkpoints").start(grid, ArrayRecord([START]), rounds, evaluate_fn=measure)
