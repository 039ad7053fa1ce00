"""Conversion of accepted updates to the dense replies that Flower's strategies expect."""

from __future__ import annotations

import contextlib
import functools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NoReturn

import torch
from flwr.app import Array, ArrayRecord, Error, Message, MetricRecord, RecordDict
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.packing.packing import DELTA_METRIC, decompress_spans
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.defence.verdicts import Rejection
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.strategies.replies.checks import RESERVED
from flwr_robustcomp.strategies.replies.validation import RoundRequest
from flwr_robustcomp.wire.flower import UNKNOWN_ERROR, Metadata, error_reply, private_copy

__all__ = [
    "attachments_of",
    "contents_as_sent",
    "error_replies",
    "for_numpy",
    "mark_packed",
    "model_key",
    "reply_content",
]


def model_key(updates: Sequence[Update], default: str) -> str:
    """Return the ArrayRecord key that most nodes used for the model, else ``default``. Flower needs one key for all."""
    keys = Counter(update.key for update in updates)
    return next((name for name, count in keys.items() if 2 * count > len(updates)), default)


def contents_as_sent(updates: Sequence[Update], expected: RoundRequest, *, bare: bool = False) -> list[RecordDict]:
    """Rebuild each accepted reply as the client's training function returned it, before compression.

    The model is decoded only when it is read. With ``bare``, each result holds only the metrics.
    """
    models: dict[int, dict[str, Tensor]] = {}

    def read(update: Update, name: str) -> Tensor:
        if (node := update.node_id) not in models:
            request = expected.of(node)
            step = decompress_spans(update.payloads, request.spans, request.layout.working_dtype)
            trained = request.layout.flatten(request.model).sub_(step)
            models[node] = for_numpy(request.layout.join(trained, update.buffers | update.exact))
        return models[node][update.tied.get(name, name)]

    if bare:
        return [RecordDict({"metrics": MetricRecord(dict(update.metrics))}) for update in updates]
    contents = []
    for update in updates:
        arrays = ArrayRecord()
        if update.is_step:
            request = expected.of(update.node_id)
            app_dtypes = request.layout.app_dtypes
            for name, tensor in request.model.items():
                arrays[name] = wire.LazyArray(tensor, functools.partial(read, update, name), app_dtype=app_dtypes.get(name))
        content = reply_content(update.message.content, update.key, arrays, alone=False)
        contents.append(RecordDict({name: record for name, record in content.items() if not name.startswith(RESERVED)}))
    return contents


def attachments_of(update: Update, weight_key: str) -> RecordDict:
    """Return what the app's strategy finds in a reply besides the model and the example count, which the server has checked."""
    content = reply_content(update.message.content, update.key, ArrayRecord(), alone=False)
    content["the model"] = content.pop(update.key)  # which may hold further arrays
    for record in content.metric_records.values():
        record.pop(weight_key, None)
    return RecordDict({name: record for name, record in content.items() if not name.startswith(RESERVED)})


class _PackedArray(Array):
    reader = ""

    def numpy(self) -> NoReturn:
        raise ConfigurationError(
            f"{self.reader} reads arrays that are compressed: derive it from FedAvg, and use "
            f"configured_strategy({self.reader}(), run_config) or Decompressed({self.reader}(), compressor=...)"
        )


def mark_packed(replies: Iterable[Message], reader: str) -> None:
    """Make the compressed arrays in these replies raise `ConfigurationError` when read, blaming the strategy ``reader``."""
    for reply in replies:
        with contextlib.suppress(Exception):  # the reply is untrusted
            for record in reply.content.array_records.values():
                for array in filter(wire.is_packed, record.values()):
                    array.__class__ = _PackedArray
                    vars(array)["reader"] = reader


def error_replies(rejected: Iterable[Rejection], requests: Mapping[int, Metadata]) -> list[Message]:
    """Return one Flower error reply for each rejected node that was asked."""
    by_node = {rejection.node_id: rejection for rejection in rejected if rejection.node_id in requests}
    return [
        error_reply(requests[node], Error(UNKNOWN_ERROR, f"rejected ({rejection.reason}): {rejection.detail}"))
        for node, rejection in by_node.items()
    ]


def reply_content(content: RecordDict, key: str, dense: ArrayRecord, *, alone: bool) -> RecordDict:
    """Return a copy of a reply's content with the dense model under ``key``, and without the contraction-factor metric.

    Any arrays that the app had put among the model's are added to ``dense``. ``alone`` drops them and all other ArrayRecords,
    for strategies that treat each one as a model.
    """
    copied = private_copy(content)
    further = copied.pop(wire.exact.FURTHER_RECORD, None)
    if isinstance(further, ArrayRecord) and not alone:
        dense.update({name: array for name, array in further.items() if name not in dense})
    if isinstance(copied.get(key), MetricRecord):  # the node sent its model under another key than most
        copied["metrics"] = copied[key]
    for name in [name for name, record in copied.items() if name == key or (alone and isinstance(record, ArrayRecord))]:
        del copied[name]
    for record in copied.values():
        if isinstance(record, MetricRecord):
            record.pop(DELTA_METRIC, None)
    return RecordDict({key: dense, **copied})


def for_numpy(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return tensors that Flower's strategies, which compute in numpy, can read: bfloat16 becomes float32."""
    return {name: t.float() if t.dtype == torch.bfloat16 else t for name, t in tensors.items()}
