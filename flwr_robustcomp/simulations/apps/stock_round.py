"""A round of the app's own strategy, for attackers under the old API and for the FedTrimmedAvg baseline."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedTrimmedAvg

from flwr_robustcomp.strategies.old_api.replies import model_of, parameters_in
from flwr_robustcomp.wire.flower import private_copy, with_content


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


class OldRound:
    """The app's ``strategy`` with a round's results. ``server`` is the plugin's, if any; ``trims`` makes it the peer."""

    def __init__(self, strategy: Any, server: Any, *, trims: bool) -> None:
        self.strategy, self._server, self._trims = strategy, server, trims
        self.results: list[Any] = []
        self.failures: list[Any] = []

    def with_models_of(self, replies: list[Message]) -> list[Any]:
        """Return the results with the models of these replies."""
        replies = with_trimmed_mean(replies) if self._trims else replies
        models = {reply.metadata.src_node_id: parameters_in(reply.content.array_records["arrays"]) for reply in replies}
        return [(node, replace(fit, parameters=models.get(node.node_id, fit.parameters))) for node, fit in self.results]

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord | None, Any]:
        """Aggregate on a copy. The classes' methods are called, because the trial's hooks lead back to the originals."""
        if self._server is not None:
            return type(self._server).aggregate_train(self._server, server_round, replies)[0], None
        results = self.with_models_of(list(replies))
        parameters, _ = type(self.strategy).aggregate_fit(self.strategy, server_round, results, self.failures)
        return parameters and model_of(parameters), None


def evaluation_of(evaluate: Callable[..., Any], server_round: int, arrays: ArrayRecord) -> dict[str, Any]:
    """Call a strategy's ``evaluate``, and return the loss among the metrics."""
    result = evaluate(server_round, parameters_in(arrays))
    return {"loss": result[0], **result[1]} if result else {}
