"""Keep NumPy's BLAS to one thread while the defence multiplies its small matrices.

NumPy's wheels bring a pool of threads beside torch's. After each product they spin for a while, which takes the cores from
torch and the kernels, and can double the time of a small round. Their number would also change how a product rounds.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator

import numpy as np  # noqa: F401 - loads the library
from threadpoolctl import ThreadpoolController


@contextlib.contextmanager
def one_blas_thread() -> Iterator[None]:
    """Limit the BLAS of NumPy's wheels, in the whole process. One that NumPy shares with torch keeps its threads."""
    with _blas().limit(limits=1):
        yield


@functools.cache
def _blas() -> ThreadpoolController:
    return ThreadpoolController().select(prefix="libscipy_openblas")
