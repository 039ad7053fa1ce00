"""The guard's grid. Each row runs one feature, and checks that the feature took effect.

``python -m scripts.guard.rows FILE ROW...`` writes the rows' traces as JSON.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import logging
import pickle
import random
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, Message
from flwr.clientapp.mod import fixedclipping_mod
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideFixedClipping,
    FedAdam,
    FedAvg,
    Krum,
)

from flwr_robustcomp import Aggregator
from flwr_robustcomp.clients import LocalPrivacy
from scripts.guard.federation import ROUNDS, Run, federate, federate_in_old_api
from scripts.guard.task import ATTACKERS, NODES, ROOT, Task
from scripts.guard.trace import Trace


def _expect(happened: object, what: str) -> None:
    if not happened:
        raise AssertionError(f"the row expects that {what}")


def _bits(run: Run) -> float:
    """Return about the bits per weight of the last round's replies, with the buffers and small arrays that travel exactly."""
    weights = sum(np.prod(array.shape) for array in Task().first_model().values())
    report = run.reports[-1]
    return 8 * report.bytes_received / (len(report.kept) + len(report.trimmed)) / weights


def _stages(run: Run) -> set[str]:
    """Return the stages that dropped or clipped an update."""
    return {verdict.filter for report in run.reports for verdict in report.filtered.values()}


def _trimmed(run: Run) -> set[int]:
    """Return the partitions that were trimmed in some round."""
    return {run.nodes.index(node) for report in run.reports for node in report.trimmed}


def _expect_training(run: Run) -> None:
    _expect(run.reports and all(report.step and not report.rejected for report in run.reports), "each round moves the model")


def default(trace: Trace) -> None:
    run = federate(trace, Task())
    _expect_training(run)
    _expect(2 < _bits(run) < 5, "replies are compressed")
    _expect(run.reports[-1].bytes_sent_ahead, "the model's change travels with the evaluation")


def packed_mean(trace: Trace) -> None:
    run = federate(trace, Task(attack="scaling"), alone=True)
    _expect_training(run)
    _expect(_trimmed(run) >= set(ATTACKERS), "the attackers are trimmed")


def paper(trace: Trace) -> None:
    settings = {"compressor": "l1-sign", "error_feedback": True, "strategy.name": "norm-threshold", "strategy.trim": 2}
    run = federate(trace, Task(attack="scaling"), settings=settings, alone=True)
    _expect_training(run)
    _expect(_trimmed(run) >= set(ATTACKERS) and _bits(run) < 2, "the longest of the signs' updates are trimmed")


def decompressed(trace: Trace) -> None:
    run = federate(trace, Task(), settings={"strategy.name": "fed-median"}, alone=True)
    _expect_training(run)
    _expect(not any(report.norms for report in run.reports), "no defence runs")


def label_skew(trace: Trace) -> None:
    run = federate(trace, Task(skew=0.9), rounds=2 * ROUNDS)
    _expect_training(run)
    _expect(run.reports[-1].spread.cosines[1] < 0, "the updates pull against each other")


def auto_bits(trace: Trace) -> None:
    run = federate(trace, Task(batch_norm=False, rate=0.002), settings={"bits": "auto"}, rounds=2 * ROUNDS)
    _expect_training(run)
    _expect(_bits(run) < 1, "replies take less than a bit per weight")


def sampling(trace: Trace) -> None:
    run = federate(trace, Task(), FedAvg(fraction_train=0.5, fraction_evaluate=0.3))
    _expect_training(run)
    _expect(all(len(report.kept) <= NODES / 2 for report in run.reports), "half of the nodes train")
    _expect(len({frozenset(report.kept) for report in run.reports}) > 2, "the sample changes")


def scaling(trace: Trace) -> None:
    run = federate(trace, Task(attack="scaling"))
    _expect_training(run)
    _expect(_trimmed(run) >= set(ATTACKERS), "the attackers are trimmed")


def reversal(trace: Trace) -> None:
    run = federate(trace, Task(attack="reversal"), rounds=2 * ROUNDS)
    _expect_training(run)
    _expect(_trimmed(run) >= set(ATTACKERS), "the attackers are trimmed")
    _expect("reputation" in _stages(run), "the reputation acts")
    _expect(any(report.findings for report in run.reports), "the server names a node")


def rejected(trace: Trace) -> None:
    run = federate(trace, Task(attack="nan"))
    _expect(all(len(report.rejected) == len(ATTACKERS) and report.step for report in run.reports), "NaN is rejected")


def strict(trace: Trace) -> None:
    run = federate(trace, Task(attack="backdoor"), settings={"strategy.strict": True})
    _expect_training(run)
    _expect(_stages(run) & {"input-screen", "lookalike-screen"}, "a strict stage drops a node")


def root(trace: Trace) -> None:
    task = Task(attack="flipped-labels")
    run = federate(trace, task, root=lambda number, arrays: task.train(arrays.to_torch_state_dict(), ROOT, number)[0])
    _expect_training(run)
    _expect("root-witness" in _stages(run), "the root drops a node")


def krum(trace: Trace) -> None:
    run = federate(trace, Task(attack="scaling"), Krum(num_malicious_nodes=len(ATTACKERS)))
    _expect_training(run)
    _expect("array-clipping" in _stages(run) and not _trimmed(run), "updates are only clipped for the rule")


def fed_adam(trace: Trace) -> None:
    run = federate(trace, Task(), FedAdam(eta=0.05))
    _expect_training(run)
    _expect(run.reports[0].step > max(run.reports[0].norms.values()), "the optimiser lengthens the step")


def _expect_noise(run: Run) -> None:
    _expect_training(run)
    _expect(all(report.step > max(report.norms.values()) for report in run.reports), "noise lengthens the step")


def server_privacy(trace: Trace) -> None:
    private = DifferentialPrivacyServerSideFixedClipping(FedAvg(), 0.5, clipping_norm=0.1, num_sampled_clients=NODES)
    _expect_noise(federate(trace, Task(batch_norm=False), private))


def client_clipping(trace: Trace) -> None:
    private = DifferentialPrivacyClientSideFixedClipping(FedAvg(), 0.5, clipping_norm=0.1, num_sampled_clients=NODES)
    run = federate(trace, Task(batch_norm=False), private, mods=(fixedclipping_mod,))
    _expect_noise(run)
    _expect(max(run.reports[0].norms.values()) < 0.101, "the nodes clip")


def local_privacy(trace: Trace) -> None:
    mod = LocalPrivacy(epsilon=500.0, delta=1e-5, replies=ROUNDS, clipping_norm=0.1, seed=0)
    run = federate(trace, Task(batch_norm=False), mods=(mod,))
    _expect_training(run)
    _expect(min(run.reports[0].norms.values()) > 0.5, "noise lengthens the updates")


def override(trace: Trace) -> None:
    calls = []

    class Median(FedAvg):
        """Takes Flower's mean in odd rounds, and in even ones reads the replies for a median of the first layer."""

        def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
            replies = list(replies)
            calls.append(len(replies))
            arrays, metrics = super().aggregate_train(server_round, replies)
            if server_round % 2:
                return arrays, metrics
            state = arrays.to_torch_state_dict()
            layers = [reply.content["arrays"].to_torch_state_dict()["hidden.weight"] for reply in replies]
            state["hidden.weight"] = torch.stack(layers).median(dim=0).values
            return ArrayRecord(state), metrics

    _expect_training(federate(trace, Task(attack="scaling"), Median()))
    _expect(len(calls) == ROUNDS and max(calls) < NODES, "the override runs once a round, without the trimmed replies")


def old_api(trace: Trace) -> None:
    run = federate_in_old_api(trace, Task(attack="scaling"))
    _expect_training(run)
    _expect(_bits(run) < 5, "replies are compressed")
    _expect(_trimmed(run) >= set(ATTACKERS), "the attackers are trimmed")


def _seconds(partition: int, size: int) -> float:
    return {8: 25.0, 9: 45.0}.get(partition, 10.0 + partition / 10)


def deadline(trace: Trace) -> None:
    run = federate(trace, Task(), FedAvg(fraction_evaluate=0.0), {"arrivals.deadline": 20.0}, seconds=_seconds)
    _expect_training(run)
    _expect(any(report.late for report in run.reports), "a node is late")


def asynchronous(trace: Trace) -> None:
    run = federate(trace, Task(), FedAvg(fraction_evaluate=0.0), {"arrivals.asynchronous": True}, seconds=_seconds)
    _expect_training(run)
    _expect(any(report.stand_ins for report in run.reports), "an earlier update stands in for a late node")


def resume(trace: Trace) -> None:
    task = Task(attack="reversal")
    with tempfile.TemporaryDirectory() as folder:
        federate(trace, task, FedAdam(eta=0.01), rounds=ROUNDS // 2, checkpoints=folder)
        run = federate(trace, task, FedAdam(eta=0.01), checkpoints=folder)
    _expect_training(run)
    _expect(run.reports[0].round_ == ROUNDS // 2 + 1, "the second start goes on from the checkpoint")


def aggregator(trace: Trace) -> None:
    task = Task(attack="reversal")
    aggregate = Aggregator(trim=len(ATTACKERS), seed=0)
    model = task.first_model().to_torch_state_dict()
    for number in range(1, 2 * ROUNDS + 1):
        states, metrics = zip(*(task.train(model, partition, number) for partition in range(NODES)), strict=True)
        model = aggregate(list(states), model=model, sizes=[node["num-examples"] for node in metrics])
        trace.add_model(number, ArrayRecord(model))
        trace.add_report(number, "weights", aggregate.weights)
        if number == ROUNDS:
            aggregate = pickle.loads(pickle.dumps(aggregate))
    _expect(all(aggregate.weights[node] < 0.01 for node in ATTACKERS), "the attackers lose their weight")


ROWS: dict[str, Callable[[Trace], None]] = {
    row.__name__.replace("_", "-"): row
    for row in (
        default,
        packed_mean,
        paper,
        decompressed,
        label_skew,
        auto_bits,
        sampling,
        scaling,
        reversal,
        rejected,
        strict,
        root,
        krum,
        fed_adam,
        server_privacy,
        client_clipping,
        local_privacy,
        override,
        old_api,
        deadline,
        asynchronous,
        resume,
        aggregator,
    )
}


def run_row(name: str) -> dict[str, Any]:
    """Return a row's ``rounds``, and its ``failure``: a traceback, or None."""
    random.seed(0)  # Flower samples with this generator,
    np.random.seed(0)  # noqa: NPY002 (and draws its noise from this one)
    torch.manual_seed(0)
    with contextlib.suppress(ImportError):  # 1.0.0 leaves that noise to Flower
        importlib.import_module("flwr_robustcomp.wire.flower.privacy").secret_gaussians = np.random.standard_normal
    trace = Trace()
    try:
        ROWS[name](trace)
    except Exception:  # noqa: BLE001 (the other rows and this one's earlier rounds still show what has changed)
        return {"rounds": trace.rounds, "failure": traceback.format_exc(limit=-3)}
    return {"rounds": trace.rounds, "failure": None}


def main(file: str, *names: str) -> None:
    if unknown := set(names) - set(ROWS):
        sys.exit(f"A row must be one of {', '.join(ROWS)}; got {', '.join(sorted(unknown))}")
    logging.disable(logging.CRITICAL)
    Path(file).write_text(json.dumps({name: run_row(name) for name in names or ROWS}), encoding="utf-8")


if __name__ == "__main__":
    main(*sys.argv[1:])
