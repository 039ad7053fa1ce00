"""Noticing that an app's nodes reply with updates, although the server reads their replies as weights.

Nodes compress x = w - reply, where w is the global model. For trained weights, <x, w> is near zero. For an update, x is about
w. The error of compression is then as large as the model, and a mean of the replies replaces the model by a step.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
from torch import Tensor

from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.strategies.replies.checks import Update
from flwr_robustcomp.strategies.replies.validation import RoundRequest
from flwr_robustcomp.wire.flower import LOG

__all__ = ["refuse_updates", "warn_of_updates"]

_LOST = 0.85
"""A reply has lost the model if <x, w> is above this share of <w, w>. At two bits, an update has about 0.94."""

_SHORT = 1.15
"""A reply that has lost the model is short, as an update is, if x has at most this multiple of the model's L2 norm."""


def refuse_updates(updates: Sequence[Update], expected: RoundRequest) -> None:
    """Raise `ConfigurationError` if all replies for a network have lost the model, and are short.

    A network stays near its start when it trains. An exact solver may take a linear model anywhere, so that is not judged.
    """
    is_network = sum(array.ndim > 1 for array in expected.model.values()) > 1
    if not updates or not is_network or expected.personal:
        return
    model_norm = math.hypot(*(vector_norm(expected.model[slot.name].reshape(-1), 2) for slot in expected.layout.compressed))
    if not all(_LOST * model_norm < _norm(update, expected) < _SHORT * model_norm for update in updates):
        return  # as in nearly every run, which needs no copy of the model
    w = expected.layout.flatten_finite(expected.model)
    if np.all(_products(updates, expected, w) > _LOST * model_norm**2):
        raise ConfigurationError(
            'all replies look like updates, not weights: set robustcomp.reply = "update" in the run config. If they are '
            'weights, check that the nodes load the received model, or set robustcomp.reply = "weights"'
        )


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
    like_updates = _products(updates, expected, w) > threshold
    if like_updates.all() or (expected.reads_padding and like_updates.mean() > 0.5):
        LOG.warning(
            "The replies look like updates, not weights. If your strategy reads them as updates, "
            'set robustcomp.reply = "update"%s. If not, check that the nodes load the received model before training',
            f' and pass reply="update" to {wrapper}' if wrapper else "",
        )


def _norm(update: Update, expected: RoundRequest) -> float:
    return math.hypot(*(span.compressor.norm(payload) for span, payload in zip(expected.spans, update.payloads, strict=True)))


def _products(updates: Sequence[Update], expected: RoundRequest, w: Tensor) -> npt.NDArray[np.float64]:
    """Return <x, w> for each update x, shape (m,)."""
    with np.errstate(over="ignore", invalid="ignore"):  # a hostile scale
        by_span = [
            span.compressor.dot([update.payloads[index] for update in updates], w[span.start : span.stop])
            for index, span in enumerate(expected.spans)
        ]
        return np.asarray(sum(by_span), np.float64)
