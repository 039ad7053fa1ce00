"""The part of `links` that runs inside the ServerApp."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import Result, Strategy


def timed_start(strategy: Strategy, file: str, evaluate_fn: Callable[..., MetricRecord], **arguments: Any) -> Result:
    """Start a strategy; write each round's end, accuracy, seconds of training and testing, and a node's reported bytes.

    With the plugin, three exchanges of empty messages are then timed.
    """
    rounds: list[dict[str, Any]] = []

    def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord:
        start = time.monotonic()
        metrics = evaluate_fn(server_round, arrays)
        end = time.monotonic()
        rounds.append({"end": end, "accuracy": round(metrics["accuracy"], 4), "testing": round(end - start, 2)})
        return metrics

    result = strategy.start(evaluate_fn=evaluate, **arguments)
    for server_round, metrics in result.train_metrics_clientapp.items():
        rounds[server_round]["training"] = round(metrics["train_seconds"], 2)
    for report in getattr(strategy, "reports", ()):
        rounds[report.round_]["reported"] = (report.bytes_sent + report.bytes_received) // len(report.norms)
    if hasattr(strategy, "begin"):  # the floor: Flower's own cost, with the plugin's polling
        grid = strategy.begin(arguments["grid"])
        for record in rounds[1:4]:
            start = time.monotonic()
            replies = grid.send_and_receive([Message(RecordDict(), node, "query") for node in grid.get_node_ids()])
            if not all(reply.has_content() for reply in replies):
                raise RuntimeError("a node did not answer the empty message")
            record["empty"] = round(time.monotonic() - start, 2)
    Path(file).write_text(json.dumps(rounds), encoding="utf-8")
    return result
