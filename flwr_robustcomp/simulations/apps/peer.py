"""Flower's FedTrimmedAvg inside any app, as a baseline that `robustcomp trial` compares the plugin with."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from flwr.app import Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedTrimmedAvg

from flwr_robustcomp.wire.flower import private_copy, with_content

__all__ = ["TrimmedFirst", "with_trimmed_mean"]


@dataclass(frozen=True)
class TrimmedFirst:
    """A strategy's ``aggregate_train`` behind `with_trimmed_mean`. Unlike a closure, it follows the strategy into a copy."""

    aggregate: Callable[..., Any]

    def __call__(self, server_round: int, replies: Iterable[Message], *args: Any, **options: Any) -> Any:
        """Aggregate replies that all hold the trimmed mean."""
        return self.aggregate(server_round, with_trimmed_mean(list(replies)), *args, **options)


def with_trimmed_mean(replies: list[Message]) -> list[Message]:
    """Overwrite every reply's model with the trimmed mean of all, in place, for the app's strategy to aggregate.

    Per coordinate, the top and bottom 20 % (at least one value each) are dropped, to match the plugin in `robustcomp trial`.
    """
    valid = [reply for reply in replies if reply.has_content() and reply.content.array_records]
    keys = [next(iter(reply.content.array_records)) for reply in valid]
    contents = [
        RecordDict({"arrays": reply.content[key], "metrics": MetricRecord({"num-examples": 1})})
        for reply, key in zip(valid, keys, strict=True)
    ]
    if len(valid) >= 3:
        copies = [with_content(reply, private_copy(content)) for reply, content in zip(valid, contents, strict=True)]
        mean, _ = FedTrimmedAvg(beta=max(0.2, 1.01 / len(valid))).aggregate_train(0, copies)
        for reply, key in zip(valid, keys, strict=True):
            reply.content.update(private_copy(RecordDict({key: mean})))  # type: ignore[dict-item]
    return replies
