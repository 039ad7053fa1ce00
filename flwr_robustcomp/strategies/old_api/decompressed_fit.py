"""`DecompressedFit`: compressed updates for any strategy of Flower's old API."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Literal

from flwr_robustcomp.compressors import Choice, Compressor
from flwr_robustcomp.compressors.packing import Granularity, Packing
from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.decompressed import NoDefence, Undefended, are_updates
from flwr_robustcomp.strategies.old_api.protected_fit import OldAdapter
from flwr_robustcomp.strategies.old_api.strategy import OldStrategy
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.wire.flower import OldApiStrategy

__all__ = ["DecompressedFit"]


class DecompressedFit(Undefended, OldStrategy):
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
        packing = Packing.of(compressor, granularity, uncompressed)
        defence = NoDefence(compressor=packing, step_size=step_size, on_round=on_round, policy=policy)
        self._wrap(OldAdapter(strategy, defence.ledger, wrapper="DecompressedFit", differences=are_updates(reply)), defence)
