"""`DecompressedFit`: compressed updates for any strategy of Flower's old API."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Literal

from flwr_robustcomp.compressors import Choice, Compressor
from flwr_robustcomp.compressors.packing import Granularity, Packing
from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.decompressed import Decompressed
from flwr_robustcomp.strategies.monitoring.history import RunHistory
from flwr_robustcomp.strategies.old_api.protected_fit import HostedFit, OldAdapter
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.server.packed_strategy import StrategyProxy
from flwr_robustcomp.strategies.server.transport import Transport
from flwr_robustcomp.wire.flower import OldApiStrategy
from flwr_robustcomp.wire.protocol.old_api_records import WEIGHT_KEY

__all__ = ["DecompressedFit"]


def _of_packed(name: str) -> Any:
    return property(lambda self: getattr(self._packed, name), lambda self, value: setattr(self._packed, name, value))


class DecompressedFit(StrategyProxy, HostedFit):
    """Screen and decompress replies for any strategy of ``flwr.server.strategy``; the old API's `Decompressed`.

    For each valid reply, the inner strategy gets an ordinary ``FitRes``: the global model minus ``step_size`` times the
    client's decompressed update.

    Parameters
    ----------
    strategy : flwr.server.strategy.Strategy
        FedAvg, FedProx, FedMedian, FedAdam, a wrapper for differential privacy, or a class of your own.
    compressor, granularity, uncompressed, step_size, on_round, policy, reply
        As for `Decompressed`. The old API names arrays ``"0"``, ``"1"``, ...; batch statistics are recognised.

    Attributes
    ----------
    reports, ledger
        As for `Decompressed`.

    Raises
    ------
    ConfigurationError
        At construction for a bad parameter; in the first round under secure aggregation.

    Notes
    -----
    The inner strategy sees rejected replies as failures, so with ``accept_failures=False`` they leave the model unchanged. A
    missing metric does not end the run. FedAvg still weights by reported example counts. Other attributes are forwarded.

    Examples
    --------
    >>> from flwr.server.strategy import FedAvg
    >>> from flwr_robustcomp import DecompressedFit, Drive
    >>> strategy = DecompressedFit(FedAvg(fraction_fit=0.5), compressor=Drive())
    >>> strategy.fraction_fit
    0.5
    """

    step_size: float = _of_packed("step_size")
    packing: Packing = _of_packed("packing")
    receiver: UpdateReceiver = _of_packed("receiver")
    history: RunHistory = _of_packed("history")

    def __init__(
        self,
        strategy: OldApiStrategy,
        *,
        compressor: Compressor | Choice | Packing,
        step_size: float = 1.0,
        granularity: Granularity | None = None,
        uncompressed: Sequence[str] | None = None,
        on_round: Callable[[RoundReport], None] | None = None,
        policy: Policy | None = None,
        reply: Literal["weights", "update"] = "weights",
    ) -> None:
        require(
            isinstance(strategy, OldApiStrategy),
            "strategy",
            strategy,
            "one of flwr.server.strategy (Decompressed is for those of flwr.serverapp.strategy)",
        )
        receiver = UpdateReceiver(Packing.of(compressor, granularity, uncompressed), weight_key=WEIGHT_KEY)
        self._wrap(
            Transport(receiver, on_round=on_round, policy=policy, downlink=None, arrivals=None), strategy, step_size, reply
        )

    def _wrap(self, transport: Transport, strategy: OldApiStrategy, step_size: float, reply: str) -> None:
        self.strategy, self._decompressed = strategy, Decompressed.__new__(Decompressed)
        self._decompressed._wrap(
            transport, OldAdapter(strategy, transport.history.ledger, wrapper="DecompressedFit"), step_size, reply
        )
        self.ledger, self.reports = transport.history.ledger, transport.history.reports
        self._asked = {"train": {}, "evaluate": {}}
        self._adapter = self._decompressed._adapter  # last: from now on, other attributes are the strategy's

    def _adopt(self, strategy: Any) -> None:
        self._decompressed.strategy = strategy

    @property
    def _packed(self) -> Decompressed:
        return self._decompressed
