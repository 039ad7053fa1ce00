"""Whole simulated rounds of small models: beside ByzFL's own loop, and with many arrays beside plain Flower."""

from __future__ import annotations

import functools
import logging
import statistics
import time
from collections.abc import Callable
from itertools import pairwise
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, Strategy
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.byzfl_loop.training import load_byzfl
from benchmarks.harness.report import Section, Table, milliseconds, times
from flwr_robustcomp import configured_mod, configured_strategy
from flwr_robustcomp.simulations import InProcessGrid, Scenario
from flwr_robustcomp.simulations.runs.quiet import quiet_flower
from flwr_robustcomp.simulations.runs.run import run_scenario

Tick = Callable[[], None]

_ALONE = {"name": "robust-compressed", "filters": ""}
_RULES: dict[str, tuple[dict[str, str], str]] = {
    "trimmed mean": (_ALONE | {"rule": "trimmed-mean"}, "TrMean"),
    "median": (_ALONE | {"rule": "median"}, "Median"),
    "NNM+CWTM": ({"name": "NNM+CWTM"}, "NNM+TrMean"),
    "ARC+NNM+RFA": ({"name": "ARC+NNM+RFA"}, "ARC+NNM+GeometricMedian"),
    "Flower's FedTrimmedAvg": ({"name": "fed-trimmed-avg"}, "TrMean"),
    "Flower's MultiKrum": ({"name": "multi-krum"}, "MultiKrum"),
    "default": ({"name": "robust-compressed"}, "TrMean"),
}
"""Each rule as a strategy, and its name in ByzFL. That has nothing like the default, which stands beside its trimmed mean."""

_ATTACKS = {"ALIE": "ALittleIsEnough", "IPM": "InnerProductManipulation", "Gaussian": "Gaussian"}
"""ByzFL's names for the attacks."""

_STEP, _BATCH = 0.1, 32
_WARM_UP = 3
"""So many first rounds are not timed."""


class Case(NamedTuple):
    """A federation that learns scikit-learn's digits with one hidden layer. A fifth of its nodes attack."""

    rule: str
    attack: str = "ALIE"
    nodes: int = 20
    hidden: int = 1000


_CASES = [
    Case("trimmed mean"),
    Case("median", "IPM"),
    Case("NNM+CWTM", "IPM"),
    Case("ARC+NNM+RFA"),
    Case("Flower's FedTrimmedAvg"),
    Case("Flower's MultiKrum", "Gaussian"),
    Case("default"),
    *(Case(rule, hidden=hidden) for hidden in (100, 10_000) for rule in ("trimmed mean", "default")),
    *(Case(rule, nodes=200) for rule in ("trimmed mean", "default")),
]


def _round_seconds(loop: Callable[[Tick], object]) -> float:
    """Return the median processor time between the ticks of a loop."""
    ends: list[float] = []
    with quiet_flower(logging.CRITICAL):
        loop(lambda: ends.append(time.process_time()))
    return statistics.median(end - start for start, end in pairwise(ends[_WARM_UP:]))


def _ours(case: Case, rounds: int, tick: Tick) -> None:
    attackers = case.nodes // 5
    problem = {"name": "classification", "hidden": case.hidden, "training": "minibatch", "eval_examples": _BATCH}
    fields = {"nodes": case.nodes, "byzantine": attackers, "rounds": rounds, "problem": problem, "attack": case.attack}
    fields["strategy"] = {**_RULES[case.rule][0], "step_size": _STEP}
    fields |= {"compressor": "arraywise", "downlink": "auto"} if case.rule == "default" else {"compressor": "identity"}
    run_scenario(Scenario.parse(fields), observe=lambda _: tick())


def _byzfls(case: Case, rounds: int, tick: Tick) -> None:
    byzfl = load_byzfl()
    digits, attackers = load_digits(), case.nodes // 5
    images, labels = torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target)
    loaders = [
        DataLoader(TensorDataset(images[node :: case.nodes], labels[node :: case.nodes]), _BATCH, shuffle=True)
        for node in range(case.nodes - attackers)
    ]
    *first, last = ({"name": name, "parameters": {"f": attackers}} for name in _RULES[case.rule][1].split("+"))
    common: dict[str, Any] = {"model_name": "network", "device": "cpu", "optimizer_name": "SGD", "learning_rate": _STEP}
    common |= {"weight_decay": 0.0, "milestones": [], "learning_rate_decay": 1.0}
    own = {"loss_name": "CrossEntropyLoss", "LabelFlipping": False, "momentum": 0.0, "nb_labels": 10}

    def network() -> nn.Module:
        return nn.Sequential(nn.Linear(64, case.hidden), nn.ReLU(), nn.Linear(case.hidden, 10))

    with mock.patch.object(byzfl.fed_framework.models, "network", network, create=True):
        clients = [byzfl.Client(common | own | {"training_dataloader": x, "store_per_client_metrics": False}) for x in loaders]
        server = byzfl.Server(common | {"test_loader": loaders[0], "aggregator_info": last, "pre_agg_list": first})
    attack = byzfl.ByzantineClient({"name": _ATTACKS[case.attack], "f": attackers, "parameters": {}})
    tick()
    for _ in range(rounds):
        model = server.get_dict_parameters()
        for client in clients:
            client.set_model_state(model)
            client.compute_gradients()
        honest = [client.get_flat_gradients_with_momentum() for client in clients]
        server.update_model_with_gradients(honest + attack.apply_attack(honest))
        tick()


def beside_byzfl(quick: bool) -> Section:
    """Time each case here and in ByzFL."""
    rows = []
    for case in [Case("trimmed mean", hidden=10), Case("default", hidden=10)] if quick else _CASES:
        rounds = _WARM_UP + (1 if quick else max(3, 400_000 // (case.nodes * max(1000, case.hidden))))
        theirs, ours = (_round_seconds(functools.partial(loop, case, rounds)) for loop in (_byzfls, _ours))
        sizes = f"{case.nodes}", f"{75 * case.hidden + 10:,}"
        rows.append((case.rule, case.attack, *sizes, milliseconds(theirs), milliseconds(ours), times(ours / theirs)))
    return Section(
        "A simulated round",
        "Median processor time of a round of minibatch gradients. Ours also trains the attackers, sends bytes and evaluates.",
        [Table("Round", ("rule", "attack", "nodes", "weights", "ByzFL", "ours", "ratio"), rows)],
    )


def _train(message: Message, context: Context) -> Message:
    rng = np.random.default_rng([int(context.node_config["partition-id"]), message.content["config"]["server-round"]])
    arrays = 0.9 * np.stack(message.content["arrays"].to_numpy_ndarrays())
    arrays += 0.01 * rng.standard_normal(arrays.shape, np.float32)
    content = RecordDict({"arrays": ArrayRecord(list(arrays)), "metrics": MetricRecord({"num-examples": 100})})
    return Message(content, reply_to=message)


def _with_arrays(count: int, size: int, tick: Tick, *, plugin: bool) -> None:
    app = ClientApp(mods=[configured_mod] if plugin else [])
    app.train()(_train)
    first = np.random.default_rng(0).standard_normal((count, 10, size // 10), np.float32)
    strategy: Strategy = FedAvg(fraction_evaluate=0.0)
    with InProcessGrid(app, 5) as grid:
        strategy = configured_strategy(strategy, {}) if plugin else strategy
        strategy.start(grid, ArrayRecord(list(first)), _WARM_UP + 3, evaluate_fn=lambda *_: tick())


def many_arrays(quick: bool) -> Section:
    """Time the two lines and plain Flower on models of many arrays."""
    rows = []
    for count, size in [(6, 100)] if quick else [(60, 10_000), (600, 100), (600, 1000), (6000, 100)]:
        plain, ours = (_round_seconds(functools.partial(_with_arrays, count, size, plugin=on)) for on in (False, True))
        rows.append((f"{count:,}", f"{size:,}", milliseconds(plain), milliseconds(ours), times(ours / plain)))
    return Section(
        "Many arrays",
        "Median processor time of a round for the server and five nodes, which send synthetic updates.",
        [Table("Round", ("arrays", "weights in each", "plain Flower", "the two lines", "ratio"), rows)],
    )
