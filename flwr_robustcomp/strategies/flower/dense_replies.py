"""Accepted updates as the dense replies that Flower's strategies read, and their result in the model's own types."""

from __future__ import annotations

import contextlib
import copy
import functools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NoReturn

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.estimates import ESTIMATE
from flwr_robustcomp.flower import LOG, private_copy
from flwr_robustcomp.packing.buffers import same_values
from flwr_robustcomp.packing.spans import DELTA_METRIC, decompress_spans
from flwr_robustcomp.strategies.flower.private import never_zero
from flwr_robustcomp.strategies.replies.common import RESERVED, Update
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.strategies.replies.screening import RoundRequest

__all__ = [
    "ask_readably",
    "changed_arrays",
    "contents_as_sent",
    "dense_replies",
    "for_numpy",
    "has_form_of",
    "in_model_dtypes",
    "local_models",
    "mark_packed",
    "model_key",
    "reply_content",
    "warn_of_updates",
    "with_content",
]

_ROUNDINGS = 16
"""Units in the last place by which a mean of equal numbers may miss them."""


def ask_readably(
    configure: Callable[[int, ArrayRecord, ConfigRecord, Grid], Iterable[Message]],
    server_round: int,
    arrays: ArrayRecord,
    config: ConfigRecord,
    grid: Grid,
) -> list[Message]:
    """Return the requests of an inner strategy: it is given a model that it can read, and the nodes get the model itself.

    Flower's strategies with a memory of the model (FedAdam, FedAvgM, ...) read it by numpy, which has no bfloat16.
    """
    if not any(array.dtype == "bfloat16" for array in arrays.values()):
        return list(configure(server_round, arrays, config, grid))
    readable = wire.to_arrays(for_numpy(wire.shared_tensors(arrays)))
    messages = list(configure(server_round, readable, config, grid))
    for message in messages:
        for name, record in message.content.items():
            if record is readable:
                message.content[name] = arrays
    return messages


def dense_replies(
    updates: Sequence[Update],
    receiver: UpdateReceiver,
    step_size: float,
    key: str,
    *,
    clipped: bool,
    changed: set[str] | None = None,
    reply: str = "weights",
) -> list[Message]:
    """Return ordinary replies of w_t - gamma Q(x), with all that the clients sent besides.

    Parameters
    ----------
    updates : sequence of Update, m of them
        The accepted replies.
    receiver : UpdateReceiver
        Which asked for them.
    step_size : float
        gamma.
    key : str
        Of the model's ArrayRecord, unless most clients replied under another.
    clipped : bool
        Whether Flower's clipping on the server reads them.
    changed : set of str, optional
        Collects the names of the arrays that some node changed.
    reply : {"weights", "update"}
        With "update" the replies hold gamma Q(x) itself.
    """
    key = model_key(updates, key)
    models = local_models(updates, receiver.expected, step_size, clipped=clipped, changed=changed, reply=reply)
    return [
        with_content(
            update.message, reply_content(update.message.content, key, wire.to_arrays(for_numpy(model)), alone=clipped)
        )
        for update, model in zip(updates, models, strict=True)
    ]


def model_key(updates: Sequence[Update], default: str) -> str:
    """Return the key under which most nodes sent the model. Flower needs one key for all."""
    keys = Counter(update.key for update in updates)
    return next((name for name, count in keys.items() if 2 * count > len(updates)), default)


def contents_as_sent(updates: Sequence[Update], expected: RoundRequest) -> list[RecordDict]:
    """Return the records that each training function replied with. A model is decompressed only if somebody reads it."""
    decompressed: OneSlot[dict[str, Tensor]] = OneSlot()

    def read(update: Update, name: str) -> Tensor:
        return decompressed.get([update], None, lambda: for_numpy(next(local_models([update], expected, 1.0))))[name]

    contents = []
    for update in updates:
        arrays = ArrayRecord()
        if ESTIMATE not in update.message.content:  # else the payload is a difference of updates, and gives no model
            for name, tensor in expected.of(update.node_id).model.items():
                arrays[name] = wire.LazyArray(tensor, functools.partial(read, update, name))
        content = reply_content(update.message.content, update.key, arrays, alone=False)
        contents.append(RecordDict({name: record for name, record in content.items() if not name.startswith(RESERVED)}))
    return contents


def local_models(
    updates: Sequence[Update],
    expected: RoundRequest,
    step_size: float,
    *,
    clipped: bool = False,
    changed: set[str] | None = None,
    reply: str = "weights",
) -> Iterator[dict[str, Tensor]]:
    """Yield each node's trained model, from the one that it was sent; add the arrays that differ from it to ``changed``."""
    flattened: OneSlot[Tensor] = OneSlot()
    for update in updates:
        request = expected.of(update.node_id)
        w = flattened.get([request], None, functools.partial(request.layout.flatten, request.model))
        step = decompress_spans(update.payloads, request.spans, w.dtype).mul_(step_size)
        model = request.layout.join(step if reply == "update" else w - step, update.buffers | update.exact)
        model |= {name: model[source] for name, source in update.tied.items()}
        if clipped and all(torch.equal(model[slot.name], request.model[slot.name]) for slot in request.layout.compressed):
            model = request.layout.join(never_zero(w, step.zero_()), update.buffers)
        if changed is not None:
            changed.update(changed_arrays(model, request.model, changed))
        yield model


def changed_arrays(model: Mapping[str, Tensor], before: Mapping[str, Tensor], known: set[str]) -> set[str]:
    """Return the arrays in which a node's model differs from the one that it was sent, apart from those ``known`` to."""
    return {name for name in model.keys() - known if not _equal(model[name], before[name])}


def warn_of_updates(updates: Sequence[Update], expected: RoundRequest, wrapper: str | None = None) -> None:
    """Warn if most clients seem to reply with updates where weights are expected.

    The mod then compresses x = w_t - update, which is about w_t, and the error is as large as the model. For trained weights
    <x, w_t> is near zero. Drive keeps 2 / pi of an inner product, so the threshold is half of <w_t, w_t>.
    """
    updates = [update for update in updates if update.node_id not in expected.personal]
    w = expected.layout.flatten(expected.model).nan_to_num_(0.0, 0.0, 0.0)
    if not updates or not (threshold := float(w @ w) / 2):
        return
    with np.errstate(over="ignore", invalid="ignore"):  # a hostile scale
        products = sum(
            span.compressor.dot([update.payloads[index] for update in updates], w[span.start : span.stop])
            for index, span in enumerate(expected.spans)
        )
    if 2 * np.count_nonzero(np.greater(products, threshold)) > len(updates):
        LOG.warning(
            "The replies look like updates, not weights. If your strategy reads them as updates, "
            'set robustcomp.reply = "update"%s',
            f' and pass reply="update" to {wrapper}' if wrapper else "",
        )


class _PackedArray(Array):
    reader = ""

    def numpy(self) -> NoReturn:
        raise ConfigurationError(
            f"{self.reader} reads arrays that are compressed: derive it from FedAvg, and use "
            f"configured_strategy({self.reader}(), run_config) or Decompressed({self.reader}(), compressor=...)"
        )


def mark_packed(replies: Iterable[Message], reader: str) -> None:
    """Have the packed arrays of unscreened replies say what to do, if the class ``reader`` tries to read them."""
    for reply in replies:
        with contextlib.suppress(Exception):  # foreign
            for record in reply.content.array_records.values():
                for array in filter(wire.is_packed, record.values()):
                    array.__class__ = _PackedArray
                    vars(array)["reader"] = reader


def _equal(first: Tensor, second: Tensor) -> bool:
    dtype = torch.float32 if first.dtype == torch.bfloat16 else first.dtype
    return same_values(first.to(dtype).numpy(), second.to(dtype).numpy())


def has_form_of(tensors: Mapping[str, Tensor], model: Mapping[str, Tensor]) -> bool:
    """Whether some arrays have a model's names and shapes."""
    return tensors.keys() == model.keys() and all(tensors[name].shape == model[name].shape for name in model)


def in_model_dtypes(arrays: ArrayRecord, model: dict[str, Tensor], changed: set[str] | None = None) -> dict[str, Tensor]:
    """Return an aggregate in the model's dtypes: Flower's means of float16 and of integers come back wider.

    Arrays that no node has ``changed`` lose the rounding errors of the mean. A model of another form is returned as it is.
    """
    tensors = wire.from_arrays(arrays)
    if not has_form_of(tensors, model):
        return tensors
    for name, before in model.items():
        after = tensors[name]
        if changed is not None and name not in changed and _is_rounding_of(after, before):
            after = before
        elif after.is_floating_point() and not before.is_floating_point():
            after = after.round()
        tensors[name] = after.to(before.dtype)
    return {name: tensors[name] for name in model}


def _is_rounding_of(after: Tensor, before: Tensor) -> bool:
    """Whether an aggregate of equal arrays differs from them by arithmetic alone, and not by noise or a strategy's decision."""
    if not after.is_floating_point():
        return not after.numpy().any()  # the old API's FedAvg casts each weight to the array's dtype, which makes it 0
    info, before = torch.finfo(after.dtype), before.to(after.dtype)
    close = torch.isclose(after.clamp(info.min, info.max), before, rtol=_ROUNDINGS * info.eps, atol=0.0)
    return bool((close | ~before.isfinite()).all())


def with_content(message: Message, content: RecordDict) -> Message:
    """Return a reply of the same node with other content; the reply itself stays as it came."""
    other = copy.copy(message)
    other.content = content
    return other


def reply_content(content: RecordDict, key: str, dense: ArrayRecord, *, alone: bool) -> RecordDict:
    """Return a reply's content with dense arrays in the place of the packed ones.

    Parameters
    ----------
    content : RecordDict
        As it came; left as it is.
    key : str
        The ArrayRecord's key that the inner strategy reads.
    dense : ArrayRecord
        w_t - gamma Q(x).
    alone : bool
        Whether further ArrayRecords are left out, for those who read every one as a model.

    Returns
    -------
    RecordDict
        All other records as the training function sent them: what `CompressionMod` added, a reported norm and a delta, is
        taken out.
    """
    copied = private_copy(content)
    for name in [name for name, record in copied.items() if name == key or (alone and isinstance(record, ArrayRecord))]:
        del copied[name]
    for record in copied.values():
        if isinstance(record, MetricRecord):
            record.pop(DELTA_METRIC, None)
    return RecordDict({key: dense, **copied})


def for_numpy(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return tensors that Flower's strategies, which compute in numpy, can read: bfloat16 becomes float32."""
    return {name: t.float() if t.dtype == torch.bfloat16 else t for name, t in tensors.items()}
