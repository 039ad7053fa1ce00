"""`Decompressed`, a wrapper that lets any Flower strategy receive compressed updates."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, Unpack

from flwr.app import ArrayRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result, Strategy
from torch import Tensor

from flwr_robustcomp.compressors import Choice, Compressor
from flwr_robustcomp.compressors.packing import Granularity, Packing
from flwr_robustcomp.defence.round import Outcome, Round
from flwr_robustcomp.defence.server_step import check_step_size
from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.base import CompressedStrategy, EvaluateFn, SharedOptions
from flwr_robustcomp.strategies.flower.builtin import check_hostable, check_nodes, check_parameters, is_overridden, layers_of
from flwr_robustcomp.strategies.flower.hooks import Hooks
from flwr_robustcomp.strategies.hosting import StrategyAdapter
from flwr_robustcomp.strategies.monitoring.history import RunHistory
from flwr_robustcomp.strategies.nodes.ledger import Ledger
from flwr_robustcomp.strategies.nodes.sampling import MinimumNodes
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.protected import Protected
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.wire.downlink import Downlink
from flwr_robustcomp.wire.flower import LOG


def are_updates(reply: str) -> bool:
    """Whether the option ``reply`` says that the nodes send updates; `ConfigurationError` if it is neither kind."""
    require(reply in ("weights", "update"), "reply", reply, "one of weights, update")
    return reply == "update"


class NoDefence(CompressedStrategy):
    """The empty defence: the app's strategy gets every valid update, times ``step_size``, and may send models of any shape."""

    _compares_updates = False

    def __init__(self, *, step_size: float = 1.0, **options: Unpack[SharedOptions]) -> None:
        check_step_size(step_size)
        super().__init__(weight_required=True, **options)
        self.step_size = step_size

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Never run: without a defence, only the app's strategy combines the updates."""
        raise NotImplementedError

    def _round_defence(self) -> None:
        return None

    def _round_plan(self, server_round: int) -> RoundPlan:
        return RoundPlan(server_round, "Decompressed", reads_padding=self.step_size == 1, step_size=self.step_size)

    def _need(self) -> MinimumNodes:
        return MinimumNodes(type(self._hosted).__name__, self.check_nodes)

    @property
    def _hosted(self) -> object:
        return self._server.adapter and self._server.adapter.core

    def check_nodes(self, nodes: int) -> None:
        """Raise `ConfigurationError` if the app's strategy needs more nodes, as Bulyan may."""
        check_nodes(self._hosted, nodes)

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> Decompressed %s:", type(self._hosted).__name__)
        LOG.info("\t│\t└── Compressor: %s; step size: %g", self._compression, self.step_size)
        super().summary()


def _of_defence(name: str) -> Any:
    return property(lambda self: getattr(self.defence, name), lambda self, value: setattr(self.defence, name, value))


class Undefended:
    """The attributes of a wrapper with `NoDefence`. The app's strategy does not hide them."""

    step_size: float = _of_defence("step_size")
    packing: Packing = _of_defence("packing")
    arrivals: Arrivals = _of_defence("arrivals")
    receiver: UpdateReceiver = _of_defence("receiver")
    history: RunHistory = _of_defence("history")
    ledger: Ledger = _of_defence("ledger")
    reports: list[RoundReport] = _of_defence("reports")


class Decompressed(Undefended, Protected):
    """Wrap a Flower strategy so that it works with compressed updates, which are validated and decompressed for it.

    The inner strategy receives an ordinary dense reply, w_t - gamma Q(x), for each valid compressed update Q(x). Here w_t is
    the model that the inner strategy sent to that client, normally the global model.

    Parameters
    ----------
    strategy : Strategy
        FedAvg or one of its descendants (FedMedian, FedTrimmedAvg, Krum, MultiKrum, Bulyan, FedAdam, one of your own), or a
        wrapper of one that keeps it as ``strategy``, such as Flower's for differential privacy.
    compressor, granularity, uncompressed
        As for `Packing`; they must match the clients'. ``compressor`` may also be a `Packing`.
    step_size : float
        The server learning rate gamma; 1 if clients reply with weights.
    on_round, policy : callable, Policy, optional
        As for `CompressedStrategy`. ``kept`` of a `RoundReport` are the replies handed to the inner strategy.
    downlink, arrivals : Downlink, Arrivals, optional
        How the model is sent to the nodes, and how long a round waits. By default the model is sent uncompressed.
    reply : {"weights", "update"}
        What the inner strategy receives. With "update" it is gamma Q(x) itself, for strategies that read deltas or gradients
        (SCAFFOLD, FedNova); the clients' mod then needs ``reply="update"``, too.

    Attributes
    ----------
    packing, arrivals, ledger, reports
        As for `CompressedStrategy`.

    Raises
    ------
    ConfigurationError
        At construction, for a strategy that cannot work on dense replies or a parameter out of range. Also, at the latest in
        the first round, for what would void the guarantee of a differential privacy wrapper (docs/reference/privacy.md).

    Notes
    -----
    An array is decoded when it is read, so memory use depends on the inner strategy. That strategy weights clients as usual, by
    their reported example counts, which are made equal under a privacy wrapper. Metrics are aggregated by `medians`, unless it
    has a custom metrics function or overrides ``aggregate_evaluate``. Additional records in a reply reach it unchanged.

    Unknown attributes are delegated to the inner strategy. If it overrides `start`, that runs with this class's round methods.

    Examples
    --------
    >>> from flwr.serverapp.strategy import FedAvg
    >>> from flwr_robustcomp import Decompressed, L1Sign
    >>> class Mine(FedAvg):
    ...     folder = None
    ...     def save_to(self, folder):
    ...         self.folder = folder
    >>> strategy = Decompressed(Mine(fraction_evaluate=0.5), compressor=L1Sign())
    >>> strategy.save_to("models")
    >>> strategy.strategy.folder, strategy.fraction_evaluate
    ('models', 0.5)
    """

    def __init__(
        self,
        strategy: Strategy,
        *,
        compressor: Compressor | Choice | Packing,
        step_size: float = 1.0,
        granularity: Granularity | None = None,
        uncompressed: Sequence[str] | None = None,
        on_round: Callable[[RoundReport], None] | None = None,
        policy: Policy | None = None,
        downlink: Downlink | None = None,
        arrivals: Arrivals | None = None,
        reply: Literal["weights", "update"] = "weights",
    ) -> None:
        core: Any = layers_of(strategy)[-1] if isinstance(strategy, Strategy) else None
        require(isinstance(core, FedAvg), "strategy", strategy, "a FedAvg or a descendant of it, or a wrapper of one")
        check_hostable(strategy, "Decompressed")
        check_parameters(core)
        defence = NoDefence(
            compressor=Packing.of(compressor, granularity, uncompressed),
            step_size=step_size,
            on_round=on_round,
            policy=policy,
            downlink=downlink,
            arrivals=arrivals,
            arrayrecord_key=core.arrayrecord_key,
        )
        super().__init__(
            StrategyAdapter(strategy, defence.ledger, wrapper="Decompressed", differences=are_updates(reply)), defence
        )

    def start(self, grid: Grid, initial_arrays: ArrayRecord, *args: Any, **kwargs: Any) -> Result:
        """Run the training, through the inner strategy's ``start`` if it overrides that method."""
        overridable = {name: getattr(self, name) for name in ("begin", "observed", "check_nodes")}
        with Hooks(self.defence, overridable):  # the defence calls these, and must reach a subclass's
            return super().start(grid, initial_arrays, *args, **kwargs)

    def begin(self, grid: Grid, timeout: float | None = 3600, *, whole: bool | None = None) -> Grid:
        """Return the Grid for a loop of your own, as `CompressedStrategy.begin` does."""
        reads_replies = is_overridden(self, "aggregate_train", "aggregate_evaluate")
        return self.defence.begin(grid, timeout, whole=True if reads_replies else whole)

    def observed(self, evaluate_fn: EvaluateFn | None) -> EvaluateFn | None:
        """Return the ``evaluate_fn`` for a loop of your own, as `CompressedStrategy.observed` does."""
        return self.defence.observed(evaluate_fn)

    def check_nodes(self, nodes: int) -> None:
        """Raise `ConfigurationError` if the inner strategy needs more nodes, as Bulyan may."""
        self.defence.check_nodes(nodes)
