"""Error feedback: the residual that a node adds to its next update (Algorithm 3; Karimireddy et al. 2019).

A failed training call leaves the residual unchanged. A frozen array's residual is held back until the array trains again. Nodes
drop their residuals and momenta when the server restarts training from a different model, in the same run or a later one.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, ClassVar

from flwr.app import RecordDict

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.clients.state.vectors import NodeVector
from flwr_robustcomp.clients.uplink import Compressed, Memory, Records
from flwr_robustcomp.compressors import Arraywise, Compressor, Identity
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.packing.layout import Layout, Slot
from flwr_robustcomp.compressors.packing.packing import Part
from flwr_robustcomp.ops.norms import array_norm

if TYPE_CHECKING:
    from torch import Tensor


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


class Residual(Memory):
    """Error feedback: a node compresses p = x + e, and keeps e' = p - Q(p). So sent + e' = x + e, to the rounding of a sum."""

    keeps_error: ClassVar[bool] = True

    def __init__(self, state: RecordDict, layout: Layout, parts: Sequence[Part]) -> None:
        self._parts = parts
        self._residuals = RESIDUAL.load_parts(state, [part.stop - part.start for part in parts], layout.working_dtype)
        self._held: Tensor | None = None

    def correct(self, x: Tensor, index: int) -> None:
        """Add the residual e to the update x, except in the arrays whose update is zero."""
        if self._residuals is not None:
            due, self._held = _hold_back(x, self._residuals[index], self._parts[index].slots)
            x.add_(due)

    def complete(self, error: Tensor) -> None:
        """Add what `correct` has held back to the new residual."""
        if self._held is not None:
            error.add_(self._held)
        self._held = None

    def keep(self, compressed: Compressed, content: RecordDict, state: Records) -> None:
        """Store the new residual."""
        state[RESIDUAL.record] = RESIDUAL.record_of(compressed.errors)


def _hold_back(x: Tensor, residual: Tensor, slots: Sequence[Slot]) -> tuple[Tensor, Tensor | None]:
    """Split a residual into what to add to the update x now, and what to keep for later, if anything.

    An array's residual is kept while its update is zero, because the array is frozen or left out of the reply. ``slots`` locate
    the consecutive arrays that x and ``residual`` cover.
    """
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
