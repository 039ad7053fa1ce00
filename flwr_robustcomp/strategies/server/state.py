"""`ServerState`, all that a `Server` carries from one round to the next. Only a checkpoint or a change of ids needs it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from flwr.app import RecordDict
from torch import Tensor

from flwr_robustcomp.strategies.bits.controller import BitRate
from flwr_robustcomp.strategies.monitoring.state import HistoryState
from flwr_robustcomp.strategies.state import Json, Records, Tensors

_TWO_BITS = BitRate()


@dataclass(frozen=True)
class ServerState:
    """The states of the server's parts. The strategy adds those of its defence and of the app's strategy."""

    history: HistoryState
    downlink: Annotated[RecordDict, Records("robustcomp.downlink.")]
    rate: Annotated[BitRate, Json("robustcomp.bits", "rate")] = _TWO_BITS
    remainders: Annotated[dict[str, Tensor] | None, Tensors("robustcomp.remainders")] = None
