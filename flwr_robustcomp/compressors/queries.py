"""What a server asks of packed vectors: norms, sums, inner products."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from flwr_robustcomp.compressors.columns import Columns
from flwr_robustcomp.compressors.dots import dense_dots, widened
from flwr_robustcomp.compressors.norms import vector_norm
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.compressors.products import dense_products
from flwr_robustcomp.compressors.sign_counts import SignCounts, dense_counts
from flwr_robustcomp.compressors.values import as_numpy

__all__ = ["Queries"]


class Queries(ABC):
    """The part of `Compressor` that answers a server's questions.

    Every answer here unpacks the vectors. A compressor whose packed form has the answer at hand overrides the method.
    """

    @abstractmethod
    def decode(self, payload: Payload) -> Tensor:
        """Unpack to shape (d,), in the payload's dtype; the inverse of `encode` on what `check` lets pass."""

    def decompress(self, payload: Payload) -> Tensor:
        """Return Q(x), of the payload's shape and dtype."""
        return self.decode(payload).reshape(payload.shape)

    def decompress_rows(self, payloads: Sequence[Payload]) -> Tensor:
        """Return k decompressed tensors of one size as rows, shape (k, d)."""
        return torch.stack([self.decode(payload) for payload in payloads])

    def subtract(self, rows: Tensor, payloads: Sequence[Payload]) -> None:
        """Turn k vectors, shape (k, d) in working precision, into x - Q(x) in place, given their own payloads."""
        rows.sub_(self.decompress_rows(payloads))

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return ||Q(x)||_q of a packed vector, q in {1, 2, inf}."""
        return vector_norm(self.decompress(payload), order)

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return the smallest and largest ||x||_q that any x with this Q(x) can have.

        A norm that a client reports (Algorithm 1) is believed only inside these bounds.
        """
        return 0.0, math.inf

    def sign_counts(self, payload: Payload) -> SignCounts:
        """Return how many entries of Q(x) are negative, zero and positive; by default of the decoded vector."""
        return dense_counts(self.decode(payload))

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add sum_i weights[i] * Q_i to ``out`` in place.

        Parameters
        ----------
        out : Tensor, shape (d,), float32 or float64, contiguous, on the CPU
            The accumulator.
        payloads : sequence of Payload, m of them
            All of d coordinates.
        weights : sequence of float, m of them
            Their weights.
        """
        for payload, weight in zip(payloads, weights, strict=True):
            out.add_(self.decode(payload).to(out.dtype), alpha=weight)

    def inner_products(
        self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None
    ) -> npt.NDArray[np.float64]:
        """Return the inner products <Q_i, Q_j> of packed vectors.

        Parameters
        ----------
        payloads : sequence of Payload, m of them
            All of d coordinates.
        chosen : numpy.ndarray of int, shape (s,), optional
            A sketch: only these runs of 64 coordinates count, out of ceil(d / 64), and the result is scaled up by their
            share. Drawn uniformly without replacement, it is unbiased.

        Returns
        -------
        numpy.ndarray, shape (m, m), float64
            Symmetric.

        Notes
        -----
        This dense fall-back decodes each payload once; see `products.dense_products`.
        """
        return dense_products(self.decompress_rows, payloads, chosen)

    def columns(self, payloads: Sequence[Payload]) -> Columns:
        """Return packed vectors for a rule that goes by coordinates; all payloads are of one model and round."""
        return Columns(payloads, payloads[0].size, self.decompress_rows)

    def dot(self, payloads: Sequence[Payload], x: Tensor) -> npt.NDArray[np.float64]:
        """Return the inner products <Q_i, x> of m packed vectors with a dense one, shape (d,), as float64 of shape (m,).

        Equal to ``decompress(payload) @ x`` in double precision within 1e-6 ||Q_i|| ||x||, or 4 eps ||Q_i|| ||x|| for half
        types, whose rounding of Q(x) a packed form need not share. This fall-back decodes one payload at a time.
        """
        return dense_dots((as_numpy(self.decode(payload)) for payload in payloads), widened(x))
