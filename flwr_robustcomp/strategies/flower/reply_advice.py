"""Noticing that an app's nodes reply with updates, although the server reads their replies as weights.

Nodes compress x = w - reply, where w is the global model. For trained weights, <x, w> is near zero. For an update, x is about
w. The error of compression is then as large as the model, and a mean of the replies replaces the model by a step.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import torch

from flwr_robustcomp.compressors.by_array import array_norms
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.compressors.packing.layout import Slot
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.strategies.replies.validation import RoundRequest
from flwr_robustcomp.wire.flower import LOG

__all__ = ["refuse_updates", "warn_of_updates"]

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
