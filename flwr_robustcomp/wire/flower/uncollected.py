"""An ArrayRecord that hands its arrays over without collecting garbage."""

from __future__ import annotations

from typing import Any

import numpy.typing as npt
from flwr.app import ArrayRecord

__all__ = ["UNCOLLECTED"]


class _Uncollected(ArrayRecord):
    """Flower's Bulyan and QFedAvg empty each reply, and Flower then scans the whole heap. With torch, that is slow."""

    def to_numpy_ndarrays(self, *, keep_input: bool = True) -> list[npt.NDArray[Any]]:
        """Return the arrays, and empty the record unless ``keep_input``."""
        return [(self[name] if keep_input else self.pop(name)).numpy() for name in list(self)]


UNCOLLECTED = _Uncollected()
"""An empty one, for `record_of`. Such records must stay on the server, because Flower serialises the name of the class."""
