"""Error feedback: the residual that a node adds to its next update (Algorithm 3; Karimireddy et al. 2019).

A failed training call leaves the residual unchanged. A frozen array's residual is held back until the array trains again. Nodes
drop their residuals and momenta when the server restarts training from a different model, in the same run or a later one.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import numpy as np

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.clients.state.node_vector import NodeVector
from flwr_robustcomp.compressors import Arraywise, Compressor, Identity, Payload
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.ops.norms import array_norm
from flwr_robustcomp.compressors.packing.layout import Slot
from flwr_robustcomp.compressors.packing.packing import Span, compress_rows

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["RESIDUAL", "compress_with_feedback", "feedback_helps", "hold_back"]

RESIDUAL = NodeVector("robustcomp.residual", "e", "Residual")
"""The state entry for the error feedback residual e, which a node keeps between rounds."""


def feedback_helps(compressors: Iterable[Compressor]) -> bool:
    """Return whether error feedback is known to help: there are lossy compressors, and all of them are biased contractions.

    An unbiased compressor loses nothing on average, and one that is no contraction can let the residual grow without bound
    (Karimireddy et al. 2019, section 3). `Arraywise` compressors do not count as lossy here: they do not shrink the update.

    Examples
    --------
    >>> from flwr_robustcomp.compressors import Drive, Identity, TernGrad
    >>> feedback_helps([Drive()]), feedback_helps([TernGrad()]), feedback_helps([Identity()])
    (True, False, False)
    """
    lossy = [q for q in compressors if not isinstance(q, Identity | Arraywise)]
    return bool(lossy) and all(q.contracts and not q.unbiased for q in lossy)


def compress_with_feedback(
    rows: Tensor,
    residuals: Sequence[Tensor | None],
    spans: Sequence[Span],
    rngs: Sequence[np.random.Generator | None],
    *,
    in_place: bool = False,
) -> tuple[list[tuple[Payload, ...]], Tensor]:
    """Compress the updates of k nodes with error feedback; return the payloads and the new residuals.

    Parameters
    ----------
    rows : Tensor, shape (k, d)
        The updates x. They become p = x + e in place.
    residuals : sequence of Tensor, shape (d,), or None; k of them
        The residuals e from earlier rounds; None means zero.
    spans : sequence of Span
        The slices of a row that are compressed separately, each with its compressor.
    rngs : sequence of numpy.random.Generator or None; k of them
        For randomized compressors.
    in_place : bool
        Whether to overwrite the rows with the new residuals e', if the caller does not need p.

    Returns
    -------
    payloads : list of tuple of Payload
        Q(p) of each node, one payload for each slice in ``spans``.
    residuals : Tensor, shape (k, d)
        e' = p - Q(p), so that sent + e' = x + e to the rounding of one addition.
    """
    for row, residual in zip(rows, residuals, strict=True):
        if residual is not None:
            row.add_(residual)
    payloads = compress_rows(rows, spans, rngs)
    dropped = rows if in_place else rows.clone()
    for i, span in enumerate(spans):
        span.compressor.subtract(dropped[:, span.start : span.stop], [packed[i] for packed in payloads])
    return payloads, dropped


def hold_back(x: Tensor, residual: Tensor | None, slots: Sequence[Slot]) -> tuple[Tensor | None, Tensor | None]:
    """Split an error feedback residual into (what to add to the update x now, what to keep for later); None means zero.

    An array's residual is kept while its update is zero, because the array is frozen or left out of the reply. ``slots`` locate
    the consecutive arrays that x and ``residual`` cover.
    """
    if residual is None:
        return None, None
    places = (slice(slot.start - slots[0].start, slot.stop - slots[0].start) for slot in slots)
    idle = [place for place in places if _is_zero(x.numpy()[place]) and not _is_zero(residual.numpy()[place])]
    if not idle:
        return residual, None
    held = torch.zeros_like(residual)
    for place in idle:
        held[place] = residual[place]
    return residual - held, held


def _is_zero(x: Floats) -> bool:
    return not x[x.size // 2] and array_norm(x, math.inf) == 0
