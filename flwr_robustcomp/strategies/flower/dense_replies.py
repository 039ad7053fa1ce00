"""The dense replies that Flower's strategies expect, and noticing that nodes send updates in place of weights.

Noticing that an app's nodes reply with updates, although the server reads their replies as weights. Nodes compress x = w -
reply, where w is the global model. For trained weights, <x, w> is near zero. For an update, x is about w. The error of
compression is then as large as the model, and a mean of the replies replaces the model by a step.
"""

from __future__ import annotations

import contextlib
import functools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NoReturn

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, Error, Message, MetricRecord, RecordDict
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.by_array import array_norms
from flwr_robustcomp.compressors.packing.layout import Slot
from flwr_robustcomp.compressors.packing.packing import DELTA_METRIC, decompress_spans
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.defence.verdicts import Rejection
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.ops.norms import vector_norm
from flwr_robustcomp.strategies.replies.checks import RESERVED
from flwr_robustcomp.strategies.replies.validation import RoundRequest
from flwr_robustcomp.wire.flower import LOG, UNKNOWN_ERROR, Metadata, error_reply, private_copy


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


_LOST = 0.85
"""A reply has lost a matrix if <x, w> is above this share of <w, w>. At two bits, an update has about 0.94."""

_SHORT = 1.15
"""A lost matrix is short in the reply, as an update is, if x has at most this multiple of its L2 norm."""


def refuse_updates(updates: Sequence[Update], expected: RoundRequest) -> None:
    """Raise `ConfigurationError` if every reply has lost several matrices, and most of those that it has changed.

    A network stays near its start when it trains. An exact solver may take a linear model anywhere, and an app may replace
    a buffer, so one matrix proves nothing.
    """
    if not updates or expected.personal:
        return
    matrices = [slot for slot in expected.layout.compressed if len(slot.sides) > 1]
    norms = {slot: vector_norm(expected.model[slot.name], 2) for slot in matrices}
    if all(_has_lost_matrices(update, expected, norms) for update in updates):
        raise ConfigurationError(
            "all replies look like updates, not weights. If the nodes send gradients or old minus new weights, set "
            'robustcomp.reply = "update" in the run config. Otherwise check that they load the received model, or set '
            'robustcomp.reply = "weights"'
        )


def _has_lost_matrices(update: Update, expected: RoundRequest, model_norms: Mapping[Slot, float]) -> bool:
    layout = expected.layout
    packed = list(zip(expected.spans, update.payloads, strict=True))
    shapes = [layout.shapes] if len(packed) == 1 else [(shape,) for shape in layout.shapes]
    by_span = [array_norms(span.compressor, payload, own) for (span, payload), own in zip(packed, shapes, strict=True)]
    norms = dict(zip(layout.compressed, np.concatenate(by_span), strict=True))
    ratios = {slot: norms[slot] / norm for slot, norm in model_norms.items() if norm > 0 and norms[slot] > 0}
    fewest = max(2, len(ratios) // 2 + 1)
    short = [slot for slot, ratio in ratios.items() if _LOST < ratio < _SHORT]
    if len(short) < fewest:
        return False  # as in nearly every run, which thus decodes nothing
    x = layout.split(torch.cat([span.compressor.decode(payload).reshape(-1) for span, payload in packed]))
    products = {slot: float((x[slot.name].double() * expected.model[slot.name]).sum()) for slot in short}
    return sum(product > _LOST * model_norms[slot] ** 2 for slot, product in products.items()) >= fewest


def warn_of_updates(updates: Sequence[Update], expected: RoundRequest, wrapper: str | None = None) -> None:
    """Warn if most clients seem to reply with updates where weights are expected. The advice names the class ``wrapper``.

    A reply counts as an update if <x, w> > <w, w> / 2. The threshold is this low because the `Drive` compressor shrinks inner
    products to 2 / pi of their value.

    Where zero padding cannot travel as a mask, all replies must agree: padded weights then look like an update too, except at
    the node that trains all of them.
    """
    updates = [update for update in updates if update.node_id not in expected.personal]
    w = expected.layout.flatten_finite(expected.model)
    if not updates or not (threshold := float(w @ w) / 2):
        return
    with np.errstate(over="ignore", invalid="ignore"):  # a hostile scale
        products = sum(
            span.compressor.dot([update.payloads[index] for update in updates], w[span.start : span.stop])
            for index, span in enumerate(expected.spans)
        )
    like_updates = np.greater(products, threshold)
    if like_updates.all() or (expected.reads_padding and like_updates.mean() > 0.5):
        LOG.warning(
            "The replies look like updates, not weights. If your strategy reads them as updates, "
            'set robustcomp.reply = "update"%s. If not, check that the nodes load the received model before training',
            f' and pass reply="update" to {wrapper}' if wrapper else "",
        )
