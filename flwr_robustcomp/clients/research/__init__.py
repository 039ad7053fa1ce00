"""The clients of the research algorithms: EF21, PAGE and the second-order solvers.

The rest of the client knows only this module, which imports none of them until a request asks for one.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING

from flwr.app import Message

from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.wire.offer import RESEARCH_RECORD

if TYPE_CHECKING:
    from flwr_robustcomp.clients.uplink import MemoryLoader

__all__ = ["STATE_PREFIXES", "memory_asked_by"]

STATE_PREFIXES = ("robustcomp.page", "robustcomp.estimate")
"""The beginnings of the names of these algorithms' records in a node's state. They last for one training."""


def memory_asked_by(request: Message, packing: Packing) -> MemoryLoader | None:
    """Return the loader of the `Memory` that a request asks a node to keep in place of a residual, if any."""
    if RESEARCH_RECORD not in request.content:
        return None
    from flwr_robustcomp.clients.research.ef21 import KeptEstimate  # noqa: PLC0415 - the default never needs it

    return functools.partial(KeptEstimate.agreed, request, packing)
