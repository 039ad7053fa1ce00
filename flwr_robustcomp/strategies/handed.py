"""`Handed`, which presents a round's updates to the app's strategy as dense Flower replies."""

from __future__ import annotations

import functools
import statistics
from collections.abc import Iterable, Sequence
from typing import Any

from flwr.app import ArrayRecord, Error, Message, MetricRecord, RecordDict
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.flower import UNKNOWN_ERROR, error_reply, reply_to
from flwr_robustcomp.strategies.core.finish import NextModel
from flwr_robustcomp.strategies.defence.attachments import Outlier
from flwr_robustcomp.strategies.defended import Decoded
from flwr_robustcomp.strategies.flower.dense_replies import contents_as_sent, model_key, reply_content, with_content
from flwr_robustcomp.strategies.flower.private import NORM_BIT
from flwr_robustcomp.strategies.replies.common import RESERVED, Update
from flwr_robustcomp.strategies.replies.metrics import medians
from flwr_robustcomp.wire.dense import stored_bytes

__all__ = ["Handed"]


class Handed:
    """Presents a round's compressed updates as dense Flower replies, for one call of the app's ``aggregate_train``.

    Arrays are decompressed when read. The object also remembers what Flower's own aggregation returned for the replies.

    Under differential privacy every sampled node gets a reply, because the noise is calibrated to a fixed number of them. A
    trimmed, rejected or missing update becomes the unchanged model, and missing metrics are filled with medians.

    Attributes
    ----------
    untouched : bool
        Whether the app passed exactly these replies, unmodified, to Flower's method (``super().aggregate_train``).
    finished : NextModel or None
        That method's result, if it has already been post-processed by `Finish`.
    """

    def __init__(self, decoded: Decoded) -> None:
        self.decoded, self.untouched = decoded, False
        self._arrays: dict[int, dict[str, wire.LazyArray]] = {}
        self._result: dict[str, bytes] = {}
        self.finished: NextModel | None = None
        self._metrics: dict[int, dict[str, Any]] = {}

    @functools.cached_property
    def replies(self) -> dict[int, Message]:
        """The dense replies by node id, in aggregation order."""
        decoded, expected = self.decoded, self.decoded.expected
        replies = {update.node_id: self._reply(update.node_id, update.message, update) for update in decoded.updates}
        if decoded.finish.round_.private:
            accepted = {update.node_id: update.message for update in decoded.screened.accepted}
            for node in sorted(expected.nodes - replies.keys()):
                replies[node] = self._reply(node, accepted.get(node) or reply_to(expected.requests[node], RecordDict()), None)
        self._metrics = {node: dict(_metrics(reply.content)) for node, reply in replies.items()}
        return replies

    @functools.cached_property
    def key(self) -> str:
        """The name of the model's record in every reply."""
        return model_key(self.decoded.updates, self.decoded.expected.arrays_key)

    def _reply(self, node: int, message: Message, update: Update | None) -> Message:
        decoded, expected, sizes = self.decoded, self.decoded.expected, self.decoded.sizes

        def read(name: str) -> Tensor:  # not through self: a cycle would keep the round's updates until a full collection
            return decoded.model_of(node, update)[name]

        model = expected.of(node).model
        self._arrays[node] = {name: wire.LazyArray(array, functools.partial(read, name)) for name, array in model.items()}
        (record := ArrayRecord()).update(self._arrays[node])
        content = reply_content(message.content, self.key, record, alone=self.decoded.finish.round_.private)
        if self.decoded.finish.round_.private:  # a private round is never retried, so fill in missing metrics
            (key, typical), sent = self._typical, _metrics(content)
            content.metric_records.clear()
            content[key] = MetricRecord({**typical, **sent})
        if not isinstance(_metrics(content), MetricRecord):
            content["metrics"] = MetricRecord()
        _metrics(content)[expected.weight_key] = sizes[node] if node in sizes else statistics.median_low(sizes.values())
        return with_content(message, content)

    @functools.cached_property
    def _typical(self) -> tuple[str, dict[str, Any]]:
        """The most common name of the replies' metric record, and the median of each metric."""
        expected, accepted = self.decoded.expected, self.decoded.screened.accepted
        typical = medians([update.metrics for update in accepted], expected.weight_key)
        metrics = {name: 0 if name == NORM_BIT else value for name, value in typical.items() if not name.startswith(RESERVED)}
        key = statistics.mode(next(iter(update.message.content.metric_records), "metrics") for update in accepted)
        return key, metrics

    def errors(self) -> list[Message]:
        """Return a Flower error reply for each rejected node, unless it already has a placeholder reply (for privacy)."""
        requests = self.decoded.expected.requests
        rejections = {rejection.node_id: rejection for rejection in self.decoded.screened.rejected}
        return [
            error_reply(requests[node], Error(UNKNOWN_ERROR, f"rejected ({rejection.reason}): {rejection.detail}"))
            for node, rejection in rejections.items()
            if node in requests and node not in self.replies
        ]

    def correct(self, outliers: Iterable[Outlier]) -> None:
        """Clip or remove outlying metric and config values in place. Each outlier's ``index`` selects an accepted update."""
        accepted = self.decoded.screened.accepted
        for outlier in outliers:
            node = accepted[outlier.index].node_id
            record: Any = self.replies[node].content.get(outlier.key, {}) if node in self.replies else {}
            if outlier.name not in record:
                continue
            if outlier.value is None:
                del record[outlier.name]
            else:
                record[outlier.name] = outlier.value
            self._metrics[node] = dict(_metrics(self.replies[node].content))

    def are_unchanged(self, replies: Sequence[Message]) -> bool:
        """Whether ``replies`` are all those given to the app's strategy, with arrays and example counts unmodified."""
        nodes, weight_key = [reply.metadata.src_node_id for reply in replies], self.decoded.expected.weight_key
        if sorted(nodes) != sorted(self.replies):
            return False
        for node, reply in zip(nodes, replies, strict=True):
            record, given = reply.content.array_records.get(self.key, ArrayRecord()), self._arrays[node]
            same = all(record.get(name) is array and isinstance(array, wire.LazyArray) for name, array in given.items())
            reweighted = _metrics(reply.content).get(weight_key) != self._metrics[node][weight_key]
            if not same or len(record) != len(given) or reweighted:
                return False
        return True

    def as_sent(self, contents: Sequence[RecordDict] | None = None, *, bare: bool = False) -> list[RecordDict]:
        """Return the replies' contents as the nodes sent them, as input for the app's metrics aggregation function.

        ``contents`` are the decompressed replies that the app's strategy gave to that function. If they are a subset, only
        those nodes are returned; otherwise all are, even those that the defence dropped. If the strategy edited any metrics,
        ``contents`` are returned as they are. Nodes with zero examples are always added. ``bare`` omits the models.
        """
        screened, expected = self.decoded.screened, self.decoded.expected
        updates: Sequence[Update] = screened.accepted
        if contents is not None:
            node_of = {id(_metrics(reply.content)): node for node, reply in self.replies.items()}
            given = {node_of.get(id(metrics)): metrics for metrics in map(_metrics, contents)}
            if any(node is None or dict(metrics) != self._metrics[node] for node, metrics in given.items()):
                return [*contents, *contents_as_sent(screened.abstentions, expected)]
            updates = updates if len(given) == len(self.replies) else [update for update in updates if update.node_id in given]
        return contents_as_sent([*updates, *screened.abstentions], expected, bare=bare)

    def note_result(self, arrays: ArrayRecord, finished: NextModel | None) -> None:
        """Remember the model ``arrays`` from Flower's aggregation, and its post-processed version ``finished``, if any."""
        self._result, self.finished = stored_bytes(arrays), finished

    def is_inherited(self, arrays: ArrayRecord) -> bool:
        """Whether ``arrays`` are the very objects that Flower's own aggregation returned, unmodified by the app."""
        stored = stored_bytes(arrays)
        return stored.keys() == self._result.keys() and all(data is self._result[name] for name, data in stored.items())


def _metrics(content: RecordDict) -> Any:
    return next((record for record in content.values() if isinstance(record, MetricRecord)), {})
