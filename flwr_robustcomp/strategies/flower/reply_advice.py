"""Advice for an app whose nodes reply with updates, although its settings say that they reply with weights."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from flwr_robustcomp.strategies.replies.checks import Update
from flwr_robustcomp.strategies.replies.validation import RoundRequest
from flwr_robustcomp.wire.flower import LOG

__all__ = ["warn_of_updates"]


def warn_of_updates(updates: Sequence[Update], expected: RoundRequest, wrapper: str | None = None) -> None:
    """Warn if most clients seem to reply with updates where weights are expected. The advice names the class ``wrapper``.

    Clients compress x = w - reply, where w is the global model. For trained weights, <x, w> is near zero. For an update, x is
    about w, and the compression error is as large as the model. So a reply counts as an update if <x, w> > <w, w> / 2. The
    threshold is this low because the `Drive` compressor shrinks inner products to 2 / pi of their value.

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
