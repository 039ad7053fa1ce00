"""One training of an app or a task in this process, under a server and an attack."""

from __future__ import annotations

import argparse
import copy
import gc
import logging
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest import mock

import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, FedAvgM, FedTrimmedAvg, MultiKrum, Result
from torch import Tensor, nn
from torch.optim.swa_utils import update_bn

from benchmarks.harness.defences import BYZFL, ROOTED, SEARCHES, VARIANTS
from benchmarks.pretrained.apps import APPS, append_run, read_runs
from benchmarks.pretrained.kinds import BLIND_KINDS, TUNING_KINDS
from benchmarks.pretrained.nncodec_peer import NNCodecAvg
from benchmarks.pretrained.set_aside_tasks import SET_ASIDE_TASKS
from benchmarks.pretrained.tasks import BASIC_TASKS, Task
from benchmarks.pretrained.tuning_tasks import TUNING_TASKS
from flwr_robustcomp import Settings, configured_mod
from flwr_robustcomp.clients import GradientAscent, Scaling, Zero
from flwr_robustcomp.component import Component, build
from flwr_robustcomp.defence.measurements import OTHER_INPUTS, TRIGGER
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.randomness import seeded_python
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.attacks import ATTACKS, AttackerData, Collusion, HiddenAscent
from flwr_robustcomp.simulations.attacks.accomplice import Accomplice, SizeClaim
from flwr_robustcomp.simulations.attacks.colluding_grid import ColludingGrid
from flwr_robustcomp.simulations.scenario.setup import knowledge_of

Evaluate = Callable[[int, ArrayRecord], Any]
Train = Callable[[Message, Context], Message]

TASKS = BASIC_TASKS | TUNING_TASKS | SET_ASIDE_TASKS | TUNING_KINDS | BLIND_KINDS

APP_NODES = 5
FIRST_SEED = 100
"""Tuning uses the seeds below."""

STEPS = 20
"""A node's steps in a round."""

_BATCH_NORM = ("resnet18", "cnn")

_SETUP_ERRORS = (ConfigurationError, ImportError, MemoryError, OSError)
"""These say nothing about a server, so they never count as a ruined run."""

LONGER = {f"longer-{n}": n for n in (2, 4, 8, 10)}
"""The servers at two bits that merge several of an app's rounds into one, and how many."""

PLUGIN: dict[str, dict[str, Any]] = {
    "default": {},
    "auto": {"robustcomp.bits": "auto"},
    **{name: {} for name in LONGER},
    "strict": {"robustcomp.strategy.strict": True},
    **{f"bits-1/{n}": {"robustcomp.bits": 1 / n} for n in (2, 4, 8, 16, 32)},
    "held-auto": {"robustcomp.bits": "auto", "robustcomp.downlink.initial_arrays": "benchmarks.pretrained.tasks:initial_mlp"},
    **{
        name: {f"robustcomp.strategy.{key}": value for key, value in variant.items()}
        for name, variant in (VARIANTS | ROOTED).items()
    },
    **{
        name: {"robustcomp.compressor": "identity", "robustcomp.strategy.trim": 0.2}
        | {f"robustcomp.strategy.{key}": value for key, value in strategy.items()}
        for name, strategy in BYZFL.items()
    },
    "norm-threshold": {
        "robustcomp.compressor": "identity",
        "robustcomp.strategy.name": "norm-threshold",
        "robustcomp.strategy.trim": 0.2,
    },
}
"""The run config of the servers that use the plugin."""

FLOWER: dict[str, Callable[[int], Callable[..., Any]]] = {
    "fedavg": lambda nodes: FedAvg,
    "fed-trimmed-avg": lambda nodes: FedTrimmedAvg,
    "multi-krum": lambda nodes: partial(MultiKrum, num_malicious_nodes=nodes // 5, num_nodes_to_select=nodes - nodes // 5),
}

OMNISCIENT: dict[str, Collusion] = {
    "hidden-ascent": HiddenAscent("coordinate"),
    **{name: build("attack", ATTACKS, Component(**attack)) for name, attack in SEARCHES.items()},
}
"""The attacks that see the honest replies. The others are "ascent" and "reversed"."""


def prepare_process() -> None:
    """Silence Flower."""
    logging.getLogger("flwr").setLevel(logging.ERROR)


def _constructor(server: str, config: dict[str, Any], nodes: int) -> Callable[..., Any]:
    """Return the constructor of a listed server, of fedavgm-MOMENTUM, or of nncodec-STEP-THRESHOLD[-MOMENTUM]."""
    if server in PLUGIN:
        return Settings.from_run_config(config).make_strategy
    if server.startswith("fedavgm-"):
        return partial(FedAvgM, server_momentum=float(server.removeprefix("fedavgm-")))
    if server.startswith("nncodec-"):
        return partial(NNCodecAvg, *map(float, server.split("-")[1:]))
    return FLOWER[server](nodes)


def _costs(strategy: Any) -> dict[str, Any]:
    """Return each round's bytes, how many times fewer they are than dense, and how many times as long NNCodec codes."""
    if isinstance(strategy, NNCodecAvg):
        return {
            "fewer_bytes": strategy.fewer_bytes,
            "slower": round(strategy.seconds["nncodec"] / strategy.seconds["arraywise"], 1),
        }
    reports = getattr(strategy, "reports", [])
    return {
        "fewer_bytes": [round(2 * report.bytes_dense / (report.bytes_sent + report.bytes_received), 2) for report in reports],
        "bytes_down": [report.bytes_sent for report in reports],
        "bytes_up": [report.bytes_received for report in reports],
    }


def _response_dropped(report: Any) -> bool:
    """Return whether the stage `response` dropped a node in a round."""
    return any(verdict.filter == "response" and node not in report.kept for node, verdict in report.filtered.items())


def _verdicts(strategy: Any, partition_of: Mapping[int, int]) -> dict[str, Any]:
    """Return the dropped updates, the partitions with findings, the skipped rounds, and the drops by `response`."""
    reports = getattr(strategy, "reports", [])
    trimmed = [partition_of[node] for report in reports for node in report.trimmed]
    findings = [finding for report in reports for finding in report.findings if finding.node in partition_of]
    return {
        "trimmed": [trimmed.count(partition) for partition in range(len(partition_of))],
        "named": sorted({partition_of[finding.node] for finding in findings if finding.kind in (TRIGGER, OTHER_INPUTS)}),
        "broken": sorted({partition_of[finding.node] for finding in findings if finding.level == "broken"}),
        "rejected": sum(len(report.rejected) for report in reports),
        "skipped": [report.round_ for report in reports if report.skipped],
        "response_rounds": sum(map(_response_dropped, reports)),
    }


def merge_rounds(train: Train, merged: int) -> Train:
    """Return a training that takes the steps of ``merged`` rounds at once, with their batches and their rates."""

    def train_longer(message: Message, context: Context) -> Message:
        last_round = merged * message.content["config"]["server-round"]
        arrays = message.content["arrays"]
        for server_round in range(last_round - merged + 1, last_round + 1):
            part = copy.copy(message)
            part.content = RecordDict({"arrays": arrays, "config": ConfigRecord({"server-round": server_round})})
            content = train(part, context).content
            arrays = content["arrays"]
        return Message(content, reply_to=message)

    return train_longer


def _server_rounds(server: str, app_rounds: int) -> int:
    merged = LONGER.get(server, 1)
    if app_rounds % merged:
        raise ValueError(f"{server} needs a multiple of {merged} rounds, got {app_rounds}")
    return app_rounds // merged


def _mods(server: str, attack: str, attackers: range) -> list[Any]:
    mods: list[Any] = [configured_mod] if server in PLUGIN else []
    if attack in OMNISCIENT:
        mods.insert(0, Accomplice(partitions=attackers))
        if OMNISCIENT[attack].needs_gradient:
            mods.append(GradientAscent("array", partitions=attackers))
    elif attack == "ascent":
        mods.append(GradientAscent(partitions=attackers))
    elif attack == "reversed":
        mods.append(Scaling(-3.0, partitions=attackers))
    elif attack == "absent":
        mods.append(SizeClaim(Zero(partitions=attackers), 0))
    elif attack not in ("none", "backdoor"):  # backdoors.py poisons the app's data
        raise ValueError(f"attack must be none, absent, backdoor, ascent, reversed, {', '.join(OMNISCIENT)}, got {attack!r}")
    return mods


def _network_and_examples(task: Task | None, config: dict[str, Any]) -> tuple[nn.Module, Tensor, Tensor]:
    """Return a spare network and some training examples, of a task or else of the ResNet-18 app."""
    if task is not None:
        return copy.deepcopy(task.model), *task.stolen
    app = APPS["resnet18"].module("task")
    images, labels = app.load_data(config["data"], train=True)
    return APPS["resnet18"].module("model").resnet18(), app.preprocess(images[:128], config["image-size"]), labels[:128]


def _with_fresh_statistics(arrays: ArrayRecord, task: Task | None, config: dict[str, Any]) -> ArrayRecord:
    """Return a model whose running statistics are measured again, on some training images."""
    network, images, _ = _network_and_examples(task, config)
    network.load_state_dict(arrays.to_torch_state_dict())
    update_bn([images], network)
    return ArrayRecord(network.state_dict())


def _root(task: Task | None, config: dict[str, Any]) -> Callable[[int, ArrayRecord], Any]:
    """Return the server's training for a task, or else for the ResNet-18 app."""
    if task is None:
        return APPS["resnet18"].module("root").root_training(config)
    # A copy of the server would copy the task behind a bound method, and ``predict`` would still use the original's model.
    return lambda server_round, arrays: task.train_root(server_round, arrays, config["local-steps"])


def _start_app(app: str, strategy: Any, grid: Any, rounds: int, config: dict[str, Any]) -> tuple[Result, Evaluate]:
    """Run an example's ServerApp with another strategy; return the result and the app's evaluation."""
    config = config | {"num-server-rounds": rounds, "evaluate-every": rounds}
    runs = []

    def start(**arguments: Any) -> Result:
        runs.append((strategy.start(**arguments), arguments["evaluate_fn"]))
        return runs[0][0]

    server_app = APPS[app].module("server_app")
    with mock.patch.object(server_app, "configured_strategy", return_value=mock.Mock(start=start)):
        server_app.main(grid, Context(grid.run.run_id, 0, {}, RecordDict(), config))
    return runs[0]


def _start_task(task: Task, strategy: Any, grid: Any, rounds: int) -> tuple[Result, Evaluate]:
    """Train a task, and test its first model and those of the scored rounds; return the result and the evaluation."""

    def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord | None:
        if server_round == 0 or server_round > rounds - task.scored_rounds:
            return task.evaluate(server_round, arrays)
        return None

    with seeded_python(task.seed, "sample"):
        return strategy.start(grid, task.arrays(), rounds, evaluate_fn=evaluate), evaluate


def _average_last(tests: list[Any], count: int) -> list[Any]:
    """Replace the last ``count`` tests by their mean."""
    mean = {name: fmean(test[name] for test in tests[-count:]) for name in tests[-1]}
    return [*tests[:-count], mean]


def measure(
    data: Path,
    app: str,
    server: str,
    attack: str,
    seed: int,
    steps: int = STEPS,
    *,
    test_examples: int = 1000,
    may_fail: bool = False,
) -> dict[str, Any]:
    """Train; return the final metrics in %, how many times fewer bytes travelled in both directions, and the dropped updates.

    A fifth of the nodes attack; under "absent" they weigh nothing. ``test_examples`` applies to the example apps.
    With ``may_fail``, a training that raises returns its error as "ruined", in place of the metrics.
    """
    torch.manual_seed(seed)
    task = TASKS[app](data, seed) if app in TASKS else None
    nodes = APP_NODES if task is None else len(task.shares)
    config = PLUGIN.get(server, {}) | {"seed": seed, "local-steps": steps}
    if task is None:
        config = APPS[app].run_config(data) | config | {"min-nodes": nodes}
        config["test-examples"] = test_examples
    rounds = _server_rounds(server, config["num-server-rounds"] if task is None else len(task.rates))
    make_strategy = _constructor(server, config, nodes)
    root = {"root": _root(task, config)} if server in ROOTED else {}
    strategy = make_strategy(fraction_train=1.0 if task is None else task.fraction, fraction_evaluate=0.0, **root)
    if server in PLUGIN:
        strategy.draw_from(seed)
    client_app = ClientApp(mods=_mods(server, attack, attackers=range(nodes // 5)))
    train = APPS[app].module("client_app").train if task is None else task.train
    if server in LONGER:
        train = merge_rounds(train, LONGER[server])
    client_app.train()(train)
    with InProcessGrid(client_app, nodes, run_config=config) as honest_grid:
        grid: Any = honest_grid
        if attack in OMNISCIENT:
            knowledge = knowledge_of(strategy, nodes) if server in PLUGIN else {}
            if attack in SEARCHES:
                knowledge |= {"server": strategy, "data": AttackerData.of_classifier(*_network_and_examples(task, config))}
            grid = ColludingGrid(grid, OMNISCIENT[attack], **knowledge)
        try:
            if task is None:
                result, evaluate = _start_app(app, strategy, grid, rounds, config)
            else:
                result, evaluate = _start_task(task, strategy, grid, rounds)
        except Exception as error:
            if not may_fail or isinstance(error, _SETUP_ERRORS):
                raise
            return {"ruined": repr(error), **_costs(strategy), **_verdicts(strategy, honest_grid.partition_of)}
    last_round = max(result.evaluate_metrics_serverapp)
    tests = list(result.evaluate_metrics_serverapp.values())
    if task is not None:
        tests = _average_last(tests, min(task.scored_rounds, rounds))
    metrics = {name: tests[-1][name] for name in ("accuracy", "success") if name in tests[-1]}
    if app in _BATCH_NORM:
        metrics["fresh_statistics"] = evaluate(last_round, _with_fresh_statistics(result.arrays, task, config))["accuracy"]
    return {
        **{name: round(100 * value, 2) for name, value in metrics.items()},
        "losses": [round(test["loss"], 4) for test in tests],
        **_costs(strategy),
        **_verdicts(strategy, honest_grid.partition_of),
    }


def recorded(
    options: argparse.Namespace, app: str, server: str, attack: str, seed: int, steps: int = STEPS, **method: Any
) -> dict[str, Any]:
    """Return a run from the file of results, and measure it first if the file lacks it."""
    case: dict[str, Any] = {"app": app, "server": server, "attack": attack, "seed": seed, "steps": steps}
    if not read_runs(options.out, **case):
        began = time.process_time()
        run = case | measure(options.data, **case, **method)
        run["cpu_seconds"] = round(time.process_time() - began, 1)
        append_run(options.out, run)
        gc.collect()
    return read_runs(options.out, **case)[0]
