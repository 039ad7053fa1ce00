"""Flower's FedTrimmedAvg inside any app, as a baseline that `robustcomp trial` compares the plugin with."""

from __future__ import annotations

from flwr.app import Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedTrimmedAvg

from flwr_robustcomp.flower import private_copy
from flwr_robustcomp.strategies.flower.dense_replies import with_content

__all__ = ["with_trimmed_mean"]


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
