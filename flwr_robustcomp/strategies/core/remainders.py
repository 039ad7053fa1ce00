"""Error feedback for a model in half precision: what rounding takes from a step is added to the next (Kahan summation).

The mean of the nodes' steps is often below half the spacing of bfloat16 or float16, even if each node has moved some weights.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.compressors.coding.values import as_tensor, as_view, bands, narrowed, numpy_dtype, widened
from flwr_robustcomp.compressors.payload import dtype_name
from flwr_robustcomp.wire.downlink.replica import fingerprint

__all__ = ["Remainders", "label_of", "needs_remainder"]


_DTYPE = "bfloat16"
"""A remainder needs few digits, but would underflow in float16."""


def needs_remainder(before: Tensor, combined: Tensor) -> bool:
    """Whether an array in half precision has been combined in a wider dtype."""
    return before.dtype in (torch.bfloat16, torch.float16) and combined.dtype in (torch.float32, torch.float64)


def label_of(name: str, array: Tensor) -> str:
    """Return the key of an array's remainder. It has a hash of the values, so a model that the app swaps in gets none."""
    return f"{fingerprint(array):x}:{name}"


@dataclass
class Remainders:
    """What rounding has taken from the arrays of the latest model, by `label_of`."""

    by_label: dict[str, Tensor] = field(default_factory=dict)

    @np.errstate(over="ignore", invalid="ignore")
    def rounded(self, name: str, before: Tensor, combined: Tensor) -> tuple[Tensor, Tensor | None]:
        """Return ``combined`` plus the remainder of ``before``, rounded to that array's dtype, and the new remainder if any.

        The old remainder is used up, and the new one takes its memory. An entry that has not moved, or has become zero,
        takes no remainder.
        """
        dtype = dtype_name(before.dtype)
        after = np.empty(before.shape, numpy_dtype(dtype))
        carried = self.by_label.pop(label_of(name, before), None)
        if carried is not None and (carried.shape, dtype_name(carried.dtype)) == (before.shape, _DTYPE):
            remainder = as_view(carried)
        else:
            remainder = np.zeros(before.shape, numpy_dtype(_DTYPE))
        for start, aim, result, rest in bands(as_view(before), as_view(combined), after, remainder):
            is_still = aim == widened(start)
            total = np.where(is_still | (aim == 0), aim, aim + widened(rest))
            result[:] = narrowed(total, dtype)
            lost = np.where(is_still, widened(rest), total - widened(result))
            rest[:] = narrowed(np.where(np.isfinite(lost), lost, 0), _DTYPE)
        return as_tensor(after), as_tensor(remainder) if remainder.view(np.uint16).any() else None
