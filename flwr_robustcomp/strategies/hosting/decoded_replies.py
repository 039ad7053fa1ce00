"""`DecodedReplies`, which presents a round's updates to the app's strategy as dense Flower replies."""

from __future__ import annotations

import copy
import functools
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.packing.layout import COMPLEX, INTEGERS
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.strategies.flower.dense_replies import contents_as_sent, error_replies, model_key, reply_content
from flwr_robustcomp.strategies.flower.private import NORM_BIT
from flwr_robustcomp.strategies.flower.stateful import Pin
from flwr_robustcomp.strategies.hosting.decoding import AcceptedUpdates, KeptUpdates
from flwr_robustcomp.strategies.replies.attachments import Outlier
from flwr_robustcomp.strategies.replies.checks import RESERVED
from flwr_robustcomp.strategies.replies.metrics import medians
from flwr_robustcomp.wire.flower import private_copy, reply_to, with_content
from flwr_robustcomp.wire.npy import record_of


class Consensus:
    """Tracks the entries of one array that have had the same value in all replies so far, if given ``among`` a mask.

    Examples
    --------
    >>> import torch
    >>> consensus = Consensus(torch.tensor([1.0, 1.0, 1.0]))
    >>> consensus.add(torch.tensor([1.0, 1.0, 3.0]))
    >>> consensus.restored(torch.tensor([1.0000001, 0.5, 2.0]), tolerance=1e-6).tolist()
    [1.0, 0.5, 2.0]
    """

    def __init__(self, first: Tensor, among: Tensor | None = None) -> None:
        self._values: Tensor | None = first  # None once no entry is left
        self._agreed = np.ones(first.shape, np.bool_) if among is None else among.numpy()

    def add(self, array: Tensor) -> None:
        """Take another reply's array into account."""
        if self._values is not None:
            self._agreed &= array.shape == self._values.shape and array.numpy() == self._values.numpy()
            self._values = self._values if self._agreed.any() else None

    def restored(self, combined: Tensor, tolerance: float) -> Tensor:
        """Return ``combined`` with the agreed value in each entry that is within a relative ``tolerance`` of it."""
        if self._values is None or combined.shape != self._values.shape:
            return combined
        values = self._values.numpy()
        result = (combined.float() if combined.dtype == torch.bfloat16 else combined).numpy()
        close = self._agreed.copy()
        with np.errstate(all="ignore"):
            close[self._agreed] = _is_close(result[self._agreed], values[self._agreed], tolerance)
            if result.dtype.kind == "f" and values.dtype.kind in "biu":  # float64 would round a large integer
                result = np.rint(result).astype(values.dtype)
        if close.any():
            result = np.where(close, values, result)
        return torch.from_numpy(np.asarray(result))


def _is_close(means: np.ndarray, values: np.ndarray, tolerance: float) -> np.ndarray:
    """Compare within a relative tolerance. This overwrites ``means``, which can have overflowed among the largest values."""
    return np.asarray(np.isclose(np.nan_to_num(means, copy=False, nan=np.nan), values, rtol=tolerance, atol=0))


FindPins = Callable[[Iterable[tuple[str, Tensor]]], Mapping[str, Pin]]
"""Gets some arrays of the model after the defence's step, and returns at least their pins, by array name."""


class DecodedReplies:
    """Presents a round's compressed updates as dense Flower replies, for one call of the app's ``aggregate_train``.

    An array is decoded each time that it is read, and is not stored. The replies' `mean` needs no decoding.

    Under differential privacy every sampled node gets a reply, because the noise is calibrated to a fixed number of them. A
    trimmed, rejected or missing update becomes the unchanged model, and missing metrics are filled with medians.

    Parameters
    ----------
    decoded : AcceptedUpdates
        The round's updates.
    find_pins : callable, optional
        Finds the entries that have the same values in all replies. It needs `KeptUpdates`.
    wide : bool
        Whether floating arrays have double precision. An optimiser would magnify a narrower mean's rounding error into a step.
    """

    def __init__(self, decoded: AcceptedUpdates, find_pins: FindPins | None = None, *, wide: bool = False) -> None:
        self.decoded = decoded
        self.empty_record = ArrayRecord()  # the replies' models get its class
        self._find_pins = find_pins
        self._pins = functools.cache(functools.partial(_all_pins, decoded, find_pins))
        self._sizes: dict[tuple[object, ...], Any] = {}  # of the replies, by `_sources_in` their arrays
        self._wide = wide
        self._consensus: dict[str, Consensus] = {}
        self._metrics: dict[int, dict[str, Any]] = {}

    @functools.cached_property
    def replies(self) -> dict[int, Message]:
        """The dense replies by node id, in aggregation order."""
        decoded = self.decoded
        replies = {update.node_id: self._reply(update.node_id, update.message, update) for update in decoded.updates}
        if self._is_private:
            replies |= {node: self._placeholder(node) for node in sorted(decoded.expected.nodes - replies.keys())}
        self._metrics = {node: dict(_metrics(reply.content)) for node, reply in replies.items()}
        return replies

    @functools.cached_property
    def key(self) -> str:
        """The name of the model's record in every reply that does not name its choice by it."""
        return model_key(self.decoded.updates, self.decoded.expected.arrays_key)

    @property
    def was_decoded(self) -> bool:
        """Whether any array of the replies has been read, which begins with a search for the pins."""
        return self._pins.cache_info().currsize > 0

    @property
    def _is_private(self) -> bool:
        return self.decoded.post_processor.round_.private

    @functools.cached_property
    def _accepted_messages(self) -> dict[int, Message]:
        return {update.node_id: update.message for update in self.decoded.validated.accepted}

    def _placeholder(self, node: int) -> Message:
        """Return the reply of a node without a kept update: the unchanged model, with the node's metrics if it sent any."""
        message = self._accepted_messages.get(node)
        if message is None:
            message = reply_to(self.decoded.expected.requests[node], RecordDict())
        return self._reply(node, message, None)

    def _reply(self, node: int, message: Message, update: Update | None) -> Message:
        key = update.key if update is not None and update.key == update.choice else self.key
        content = reply_content(message.content, key, self._arrays(node, update), alone=self._is_private)
        if self._is_private:  # no reply may be left out, so fill in missing metrics
            key, typical_metrics = self._typical
            sent_metrics = _metrics(content)
            content.metric_records.clear()
            content[key] = MetricRecord({**typical_metrics, **sent_metrics})
        if not isinstance(_metrics(content), MetricRecord):
            content["metrics"] = MetricRecord()
        _metrics(content)[self.decoded.expected.weight_key] = self._size_of(node)
        return with_content(message, content)

    def _size_of(self, node: int) -> Any:
        sizes = self.decoded.sizes
        if node in sizes:
            return sizes[node]
        return statistics.median_low(sizes.values())

    def _arrays(self, node: int, update: Update | None) -> ArrayRecord:
        model = functools.cache(functools.partial(self.decoded.model_of, node, update))
        # `read` must not refer to self: a cycle would keep the updates until a full collection.
        decoded = self.decoded
        all_pins = self._pins
        consensus = self._consensus
        app_dtypes = self._app_dtypes(decoded.expected.of(node).layout.app_dtypes)

        def read(name: str, dtype: torch.dtype) -> Tensor:
            array = model()(name)
            pins = all_pins()
            if name in pins:
                array = torch.where(*pins[name], array)
            array = array.to(dtype)
            if name in consensus:
                consensus[name].add(array)
            else:
                consensus[name] = Consensus(array, _settled(decoded, pins, name, array))
            return array

        def lazy(name: str, like: Tensor) -> wire.LazyArray:
            dtype = self._dtype(like)
            return wire.LazyArray(like, functools.partial(read, name, dtype), dtype, app_dtypes.get(name))

        sent = decoded.expected.of(node).model
        arrays = record_of(((name, lazy(name, array)) for name, array in sent.items()), self.empty_record)
        self._sizes[_sources_in([arrays])] = self._size_of(node)
        return arrays

    def _app_dtypes(self, of_model: Mapping[str, str]) -> Mapping[str, str]:
        if self._wide:
            return {name: "complex128" for name, dtype in of_model.items() if dtype in COMPLEX}
        return of_model

    def _dtype(self, array: Tensor) -> torch.dtype:
        if self._wide and array.is_floating_point():
            return torch.float64
        if array.dtype == torch.bfloat16:  # NumPy lacks it
            return torch.float32
        return array.dtype

    def mean(self, contents: Sequence[RecordDict], weight_key: str) -> ArrayRecord | None:
        """Return Flower's weighted mean, from the packed updates; None unless ``contents`` are all the replies, unchanged."""
        decoded = self.decoded
        if not (isinstance(decoded, KeptUpdates) and decoded.is_mean_of_replies and self._are_unchanged(contents, weight_key)):
            return None
        arrays = {name: self._mean_array(name, array, array) for name, array in decoded.buffers.items()}
        for name, array in decoded.mean_of_replies():
            if name not in arrays:
                arrays[name] = self._mean_array(name, array, decoded.post_processor.start[name])
        return record_of((name, copy.copy(arrays[decoded.ties.get(name, name)])) for name in decoded.expected.model)

    def _are_unchanged(self, contents: Sequence[RecordDict], weight_key: str) -> bool:
        """Whether ``contents`` have each reply's arrays once, with its weight, in any order."""
        sizes = {_sources_in(content.array_records.values()): _metrics(content).get(weight_key) for content in contents}
        return len(contents) == len(sizes) and sizes == self._sizes

    def _mean_array(self, name: str, mean: Tensor, settled: Tensor) -> Array:
        """Pin and serialise an array of the mean. The replies count as agreeing wherever it has the ``settled`` values."""
        pins = {} if self._find_pins is None else self._find_pins([(name, mean)])
        if name in pins:
            mean = torch.where(*pins[name], mean)
            settled = torch.where(*pins[name], settled)
        like = self.decoded.post_processor.start[name]
        dtype = self._dtype(like) if like.is_floating_point() else torch.float64  # as NumPy's product with a float
        mean = mean.to(dtype)
        if settled.dtype != torch.bfloat16:  # rounding to that removes any error of float32
            self._consensus[name] = Consensus(settled, mean == settled.to(dtype))
        app_dtype = self._app_dtypes(self.decoded.expected.layout.app_dtypes).get(name)
        return wire.npy.restored(wire.to_array(mean), None if app_dtype in INTEGERS else app_dtype)

    def without_rounding(self, name: str, combined: Tensor, *, zeroed: bool) -> Tensor:
        """Restore the entries of an aggregated array on which all replies agree, if they are off by a mean's rounding error.

        ``zeroed`` says that the aggregation may turn integers into zeros. Noise for differential privacy is left alone.
        """
        consensus = self._consensus.get(name)
        if consensus is None:
            return combined
        before = self.decoded.post_processor.start[name]
        if not before.is_floating_point():
            was_zeroed = zeroed and not combined.numpy().any()
            return consensus.restored(combined, 1 if was_zeroed else 1e-12)
        if self._is_private:
            return combined
        precision = torch.float32 if self._wide else self._dtype(before)
        rounding_error = (len(self.replies) + 2) * torch.finfo(precision).eps
        return consensus.restored(combined, rounding_error)

    @functools.cached_property
    def _typical(self) -> tuple[str, dict[str, Any]]:
        """The most common name of the replies' metric record, and the median of each metric."""
        accepted = self.decoded.validated.accepted
        typical = medians([update.metrics for update in accepted], self.decoded.expected.weight_key)
        metrics = {name: value for name, value in typical.items() if not name.startswith(RESERVED)}
        if NORM_BIT in metrics:
            metrics[NORM_BIT] = 0
        key = statistics.mode(next(iter(update.message.content.metric_records), "metrics") for update in accepted)
        return key, metrics

    def without_model(self) -> list[Message]:
        """Return copies of the replies to the round's messages without a model."""
        messages = (update.message for update in self.decoded.validated.without_model)
        return [with_content(message, private_copy(message.content)) for message in messages]

    def errors(self) -> list[Message]:
        """Return a Flower error reply for each rejected node, unless it already has a placeholder reply (for privacy)."""
        rejected = [rejection for rejection in self.decoded.validated.rejected if rejection.node_id not in self.replies]
        return error_replies(rejected, self.decoded.expected.requests)

    def correct(self, outliers: Iterable[Outlier]) -> None:
        """Clip or remove outlying metric and config values in place. Each outlier's ``index`` selects an accepted update."""
        accepted = self.decoded.validated.accepted
        for outlier in outliers:
            node = accepted[outlier.index].node_id
            if node not in self.replies:
                continue
            record: Any = self.replies[node].content.get(outlier.key, {})
            if outlier.name not in record:
                continue
            if outlier.value is None:
                del record[outlier.name]
            else:
                record[outlier.name] = outlier.value
            self._metrics[node] = dict(_metrics(self.replies[node].content))

    def as_sent(self, contents: Sequence[RecordDict], *, bare: bool) -> list[RecordDict]:
        """Return the replies' contents as the nodes sent them, as input for the app's metrics aggregation function.

        ``contents`` are the decompressed replies that the app's strategy gave to that function. If they are a subset, only
        those nodes are returned; otherwise all are, even those that the defence dropped. If the strategy edited any metrics,
        ``contents`` are returned as they are. Nodes with zero examples are always added. ``bare`` omits the models.
        """
        validated = self.decoded.validated
        expected = self.decoded.expected
        node_of = {id(_metrics(reply.content)): node for node, reply in self.replies.items()}
        given = {node_of.get(id(metrics)): metrics for metrics in map(_metrics, contents)}
        was_edited = any(node is None or dict(metrics) != self._metrics[node] for node, metrics in given.items())
        if was_edited:
            return [*contents, *contents_as_sent(validated.abstentions, expected)]
        updates = validated.accepted
        if len(given) != len(self.replies):
            updates = [update for update in updates if update.node_id in given]
        return contents_as_sent([*updates, *validated.abstentions], expected, bare=bare)


def _all_pins(decoded: AcceptedUpdates, find_pins: FindPins | None) -> Mapping[str, Pin]:
    if find_pins is None or not isinstance(decoded, KeptUpdates):
        return {}
    return find_pins(decoded.stepped())


def _sources_in(records: Iterable[ArrayRecord]) -> tuple[object, ...]:
    """Return a key that the arrays of a reply share only with their lazy copies. An array that was written to is not lazy."""
    arrays = [item for record in records for item in record.items()]
    return tuple((name, array.source if isinstance(array, wire.LazyArray) else None) for name, array in arrays)


def _settled(decoded: AcceptedUpdates, pins: Mapping[str, Pin], name: str, array: Tensor) -> Tensor | None:
    """Mark the entries of a reply that a consensus may restore: in half precision the unmoved and pinned ones, else all (None).

    There a mean's rounding error is as large as a step, so it cannot be told from what an override does to a step.
    """
    start = decoded.post_processor.start.get(name)
    if array.dtype != torch.float16 or start is None or start.shape != array.shape:
        return None
    if isinstance(decoded, KeptUpdates) and name in decoded.buffers:
        return None
    unchanged_reply = 0 if decoded.differences else start
    settled = array == unchanged_reply
    if name in pins:
        settled |= pins[name].mask
    return settled


def _metrics(content: RecordDict) -> Any:
    return next((record for record in content.values() if isinstance(record, MetricRecord)), {})
