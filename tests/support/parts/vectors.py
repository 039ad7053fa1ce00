"""Vectors of which a filter may ask everything, from their coordinates."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.filters import Vectors

Matrix = npt.NDArray[np.float64]


def known(rows: Matrix, root: Matrix | None = None, gram: Matrix | None = None) -> Vectors:
    """Return vectors, shape (m, d), and all that is to be known of them.

    Parameters
    ----------
    rows : numpy.ndarray, shape (m, d)
        The vectors.
    root : numpy.ndarray, shape (d,), optional
        The server's own; by default their mean. The loss of a mixture is half its squared distance to it.
    gram : numpy.ndarray, shape (m, m), optional
        Their inner products, where they are to be rounded otherwise.
    """
    return Vectors.of_rows(rows, np.asarray(rows.mean(axis=0)) if root is None else root, gram)
