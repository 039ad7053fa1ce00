"""Inner products of decoded vectors in bounded memory, either exact or estimated from a sample of the coordinates."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.coding.values import as_numpy
from flwr_robustcomp.compressors.ops.columns import column_blocks
from flwr_robustcomp.compressors.ops.norms import total
from flwr_robustcomp.compressors.payload import Payload

if TYPE_CHECKING:
    from torch import Tensor

__all__ = [
    "RUN",
    "decoded_products",
    "dense_dots",
    "dense_products",
    "energies_of_runs",
    "entry_dots",
    "runs_of",
    "scale_of",
    "widened",
]

_DOT_COLUMNS = 1 << 16
"""The number of coordinates converted to float64 at a time in a dot product."""

Doubles = npt.NDArray[np.float64]


def widened(x: Tensor) -> Doubles:
    """Flatten a tensor to a float64 array, sharing memory if it is already float64 on the CPU."""
    return as_numpy(x.detach().cpu().reshape(-1)).astype(np.float64, copy=False)


def dense_dots(rows: Iterable[npt.NDArray[np.floating]], x: Doubles) -> Doubles:
    """Return the inner products of m vectors with x, in double precision; one vector is in memory at a time."""
    products = []
    for row in rows:
        parts = (slice(start, start + _DOT_COLUMNS) for start in range(0, x.size, _DOT_COLUMNS))
        products.append(sum(float(row[part].astype(np.float64, copy=False) @ x[part]) for part in parts))
    return np.array(products, np.float64)


def entry_dots(entries: Iterable[tuple[npt.NDArray[np.int64], npt.NDArray[np.floating]]], x: Doubles) -> Doubles:
    """Return the inner product of each of m sparse vectors with x, shape (m,), from pairs of positions and values."""
    return np.array([float(values.astype(np.float64) @ x[positions]) for positions, values in entries], np.float64)


RUN = 64
"""To estimate a Gram matrix, coordinates are sampled in runs of this many consecutive ones; their signs fill one uint64."""

_COLUMNS = 1 << 15


def runs_of(d: int) -> int:
    """Return ceil(d / 64), the number of 64-coordinate runs in a vector; a Gram matrix is estimated from a sample of them."""
    return -(-d // RUN)


def scale_of(d: int, chosen: npt.NDArray[np.intp] | None) -> float:
    """Return the factor that scales an inner product over sampled coordinates up to an estimate over all d.

    ``chosen`` holds the indices of the sampled runs of 64 coordinates. None means no sampling, and gives 1.
    """
    return 1.0 if chosen is None else runs_of(d) / chosen.size


def energies_of_runs(x: Tensor, chosen: npt.NDArray[np.intp]) -> npt.NDArray[np.float64]:
    """Cut x into runs of 64 coordinates, and return the squared l2 norm of each run whose index is in ``chosen``."""
    padded = torch.nn.functional.pad(x, (0, -x.numel() % RUN)).reshape(-1, RUN)[torch.from_numpy(chosen)]  # (s, 64)
    return total(np.square(padded.T.double().numpy()))  # in a fixed order, since this decides which updates are kept


def dense_products(
    decode: Callable[[Sequence[Payload]], Tensor], payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None
) -> npt.NDArray[np.float64]:
    """Return the (m, m) Gram matrix of m payloads: exact, or estimated from the ``chosen`` runs of 64 coordinates if given.

    Each payload is decoded once, and memory does not grow with m (`column_blocks`). The products run in BLAS, so two machines
    agree to rounding, and not bit for bit. Symmetry is exact everywhere.
    """
    if not payloads:
        return np.zeros((0, 0))
    d = payloads[0].size
    size = d if chosen is None else int(np.minimum(RUN, d - chosen * RUN).sum())
    return decoded_products(lambda some: _runs(decode(some), chosen), payloads, size) * scale_of(d, chosen)


def decoded_products(
    decode: Callable[[Sequence[Payload]], Tensor], payloads: Sequence[Payload], size: int
) -> npt.NDArray[np.float64]:
    """Return the float64 Gram matrix of m >= 1 payloads, each of which decodes to ``size`` entries."""
    gram = torch.zeros(len(payloads), len(payloads), dtype=torch.float64, device="cpu")
    for _, block in column_blocks(decode, payloads, size):
        for columns in torch.split(block, _COLUMNS, dim=1):
            wide = columns.double()
            gram.addmm_(wide, wide.T)
    # Some processors' kernels add up the two triangles in different orders; a + b = b + a is the same number for both.
    return ((gram + gram.T) / 2).numpy()


def _runs(rows: Tensor, chosen: npt.NDArray[np.intp] | None) -> Tensor:
    """Cut the columns of ``rows`` into runs of 64, and keep the runs whose indices are in ``chosen``; all for None."""
    if chosen is None:
        return rows
    index = (chosen[:, None] * RUN + np.arange(RUN)).reshape(-1)
    return rows[:, torch.from_numpy(index[index < rows.shape[1]])]
