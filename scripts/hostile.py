"""Every kind of hostile reply against every strategy: ``python -m scripts.hostile`` writes each `outcome` as CSV.

The last rows and columns have the attacks on `CHANNELS` against the `PATHS` behind `configured_strategy`.
"""

from __future__ import annotations

import argparse
import csv
import functools
import gc
import logging
import math
import os
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import Bulyan, FedAvg, FedMedian, FedTrimmedAvg, Krum, MultiKrum, Strategy
from torch import Tensor

from flwr_robustcomp import from_arrays, to_arrays, wire
from flwr_robustcomp.compressors import L1Sign
from flwr_robustcomp.ops.norms import vector_norm
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies import Decompressed
from flwr_robustcomp.wire.flower import assume_identity
from tests.support.hostile_channels import CHANNELS
from tests.support.hostile_paths import PATHS
from tests.support.hostile_replies import VECTORS, kinds
from tests.support.hostile_rounds import trial_of
from tests.support.parts.strategies import installed

__all__ = ["BUILT_IN", "OURS", "honest_replies", "outcome"]

_NODES, _D = 9, 23
_MODEL = {"w": torch.zeros(_D)}
_FAR = 10.0
"""A step longer than so many times the longest honest update has moved the model far."""
_SAMPLING: dict[str, Any] = {"fraction_evaluate": 0.0, "min_train_nodes": _NODES, "min_available_nodes": _NODES}

OURS: dict[str, Callable[[], Any]] = {
    sample.label: functools.partial(sample.make, 1, **_SAMPLING)
    for sample in sorted(installed(extras=False), key=lambda sample: sample.label)
}
"""Every registered strategy that needs no extra."""
BUILT_IN: dict[str, Callable[[], FedAvg]] = {
    "FedAvg": lambda: FedAvg(**_SAMPLING),
    "FedMedian": lambda: FedMedian(**_SAMPLING),
    "FedTrimmedAvg": lambda: FedTrimmedAvg(beta=0.2, **_SAMPLING),
    "Krum": lambda: Krum(num_malicious_nodes=1, **_SAMPLING),
    "MultiKrum": lambda: MultiKrum(num_malicious_nodes=1, num_nodes_to_select=4, **_SAMPLING),
    "Bulyan": lambda: Bulyan(num_malicious_nodes=1, **_SAMPLING),
}


def _update(node: int) -> Tensor:
    return torch.from_numpy(np.random.default_rng(node).standard_normal(_D) * (1 + 0.1 * node)).float()


def honest_replies(strategy: Strategy) -> list[Message]:
    """Ask nine nodes and return their honest replies: dense weights for Flower's own strategies, packed updates for ours."""
    dense = type(strategy).__module__.startswith("flwr.")
    compressor = L1Sign() if dense else strategy.packing.compressor  # type: ignore[attr-defined]
    requests = strategy.configure_train(1, to_arrays(_MODEL), ConfigRecord(), InProcessGrid(ClientApp(), _NODES))
    replies = []
    for i, request in enumerate(sorted(requests, key=lambda message: message.metadata.dst_node_id)):
        x = _update(i)
        arrays = (
            to_arrays({"w": -x}) if dense else ArrayRecord({wire.MODEL_ARRAY: wire.pack(compressor.compress(x), compressor)})
        )
        content = RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 3, "loss": 1 + i / 8})})
        content[wire.NORM_RECORD] = ConfigRecord({"norm-2": vector_norm(x, 2)})
        if dense:
            del content[wire.NORM_RECORD]
        replies.append(Message(content, reply_to=request))
    return replies


def _result(strategy: Strategy, replies: Sequence[Message]) -> Tensor | None:
    arrays, _ = strategy.aggregate_train(1, replies)
    return None if arrays is None else from_arrays(arrays)["w"]


def outcome(make: Callable[[], Any], kind: str) -> str:
    """Return "survived", "changed", "far" or "raised <exception>" for a round of eight honest replies and a hostile one.

    Survived: to float tolerance the result is that of the eight, or of the nine if the ninth update was honest all the same. A
    strategy that reports whom it rejected must give the one of the two that its report says. An update of the hostile node's
    own choice (`VECTORS`) may change the result. The evaluation loss over the same replies lies between the honest ones.
    """
    strategy = make()
    replies = honest_replies(strategy)
    ninth = replies[8].metadata.src_node_id
    wanted = [*_honest_results(make)]
    try:
        sent = [*replies[:8], *kinds()[kind](replies[8])]
        got = _result(strategy, sent)
        told = strategy.aggregate_evaluate(1, sent) or {}
    except Exception as error:  # noqa: BLE001 (what a strategy raises is what is measured)
        return f"raised {type(error).__name__}"
    if got is not None and not got.double().norm() <= _FAR * max(_update(node).norm() for node in range(_NODES)):
        return "far"
    if reports := getattr(strategy, "reports", None):
        wanted = [wanted[ninth in {*reports[-1].kept, *reports[-1].trimmed}]]
    same = got is not None if kind in VECTORS else any(_same(got, one) for one in wanted)
    return "survived" if same and 1 <= told.get("loss", math.nan) <= 2 else "changed"


@functools.cache
def _honest_results(make: Callable[[], Any]) -> tuple[Tensor | None, ...]:
    """Return the results of the eight honest replies, and of all nine; of strategies of their own, for some remember."""
    strategies = make(), make()
    return tuple(_result(one, honest_replies(one)[:n]) for one, n in zip(strategies, (8, 9), strict=True))


def _same(got: Tensor | None, wanted: Tensor | None) -> bool:
    if got is None or wanted is None or got.shape != wanted.shape:
        return False
    return torch.allclose(got.double(), wanted.double(), rtol=1e-5, atol=1e-6)


def _wrapped(make: Callable[[], FedAvg]) -> Callable[[], Decompressed]:
    return lambda: Decompressed(make(), compressor=L1Sign())


def _rows(skip: Sequence[str]) -> list[list[str]]:
    strategies: dict[str, Callable[[], Any]] = dict(OURS)
    for name, make in BUILT_IN.items():
        if name in skip:
            continue
        strategies[name] = make
        strategies[f"Decompressed({name})"] = _wrapped(make)
    rows = [["kind", *strategies, *(f"configured_strategy({path})" for path in PATHS)]]
    rows += [[kind, *(outcome(make, kind) for make in strategies.values()), *[""] * len(PATHS)] for kind in kinds()]
    for kind in CHANNELS:
        faults = (trial_of(path).attack(kind) or "survived" for path in PATHS)
        rows.append([kind, *[""] * len(strategies), *(fault.partition(":")[0] for fault in faults)])
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("benchmarks/results/hostile-replies.csv"))
    parser.add_argument("--skip", nargs="*", default=[], choices=list(BUILT_IN), help="Flower's strategies to leave out")
    options = parser.parse_args()
    os.environ.setdefault("FLWR_TELEMETRY_ENABLED", "0")
    logging.getLogger("flwr").setLevel(logging.CRITICAL)
    warnings.simplefilter("ignore")  # numpy's, from Flower's strategies over NaN
    torch.set_num_threads(1)
    assume_identity(1)
    gc.freeze()  # Flower collects garbage for every reply that some of its strategies read
    rows = _rows(options.skip)
    with options.out.open("w", encoding="utf-8", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows(rows)


if __name__ == "__main__":
    main()
