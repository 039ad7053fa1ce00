"""`Decompressed`, a wrapper that lets any Flower strategy receive compressed updates."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, Literal

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result, Strategy

from flwr_robustcomp.compressors import Choice, Compressor
from flwr_robustcomp.compressors.packing import Granularity, Packing
from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.flower.builtin import check_hostable, check_parameters, layers_of
from flwr_robustcomp.strategies.flower.private import check_wrapped
from flwr_robustcomp.strategies.flower.stateful import check_state, stateful
from flwr_robustcomp.strategies.hosting import StrategyAdapter
from flwr_robustcomp.strategies.nodes.renumbering import renumbered
from flwr_robustcomp.strategies.nodes.sampling import MinimumNodes, Sampler
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.strategies.server.packed_strategy import PackedStrategy, RunsWrappedLoop
from flwr_robustcomp.strategies.server.transport import Transport
from flwr_robustcomp.strategies.server_step import check_step_size
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.wire.downlink import Downlink
from flwr_robustcomp.wire.flower import LOG

__all__ = ["Decompressed"]


class Decompressed(RunsWrappedLoop, PackedStrategy):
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
        packing = Packing.of(compressor, granularity, uncompressed)
        receiver = UpdateReceiver(packing, weight_key=core.weighted_by_key, arrays_key=core.arrayrecord_key)
        transport = Transport(receiver, on_round=on_round, policy=policy, downlink=downlink, arrivals=arrivals)
        self._wrap(transport, StrategyAdapter(strategy, transport.history.ledger, wrapper="Decompressed"), step_size, reply)

    def _wrap(self, transport: Transport, adapter: StrategyAdapter, step_size: float, reply: str) -> None:
        check_step_size(step_size)
        require(reply in ("weights", "update"), "reply", reply, "one of weights, update")
        self.step_size = step_size
        adapter.differences = reply == "update"
        transport.receiver.weight_required = True
        self._serve(transport)
        self._serve_app(adapter)
        check_wrapped(self)
        self.strategy = adapter.strategy
        self._adapter = adapter  # last: from now on, other attributes are the strategy's

    @property
    def _packed(self) -> PackedStrategy:
        return self

    def start(self, grid: Grid, initial_arrays: ArrayRecord, *args: Any, **kwargs: Any) -> Result:
        """Run the training, through the inner strategy's ``start`` if it overrides that method."""
        if type(self.strategy).start is Strategy.start and "start" not in vars(self.strategy):
            return PackedStrategy.start(self, grid, initial_arrays, *args, **kwargs)
        return super().start(grid, initial_arrays, *args, **kwargs)

    def state(self) -> RecordDict:
        """Return the checkpoint state: the inner strategy's records, and each node's rejection counts."""
        return RecordDict({**stateful(self.strategy).state(), **self._server.save()})

    def restore(self, state: RecordDict) -> None:
        """Resume from a checkpoint made by `state`; raise `ConfigurationError` if it lacks valid rejection counts."""
        stateful(self.strategy).restore(state)
        self._server.resume_from(state)

    def check_state(self, state: RecordDict, model: ArrayRecord) -> None:
        """Raise `ConfigurationError` unless the checkpoint state is valid for the inner strategy and this model."""
        check_state(self.strategy, state, model)

    def summary(self) -> None:
        """Log the configuration of this wrapper and of the strategy inside it."""
        LOG.info("\t├──> Decompressed %s:", type(self.strategy).__name__)
        LOG.info("\t│\t└── Compressor: %s; step size: %g", self._compression, self.step_size)
        self._log_version()
        self.strategy.summary()

    def configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Let the inner strategy sample from the nodes that are not in quarantine; record the model and the sampled nodes."""
        check_wrapped(self)
        config.update(self._train_config)
        adapter = self._adapter
        options: Any = SimpleNamespace(**{"fraction_train": 1.0, "configrecord_key": "config", **adapter.sampling()})
        draw = functools.partial(adapter.train_messages, server_round, arrays, config)
        sampler = Sampler(type(self).__name__, options, draw, MinimumNodes(type(adapter.core).__name__, self.check_nodes))
        return self._server.configure_train(self._round_plan(server_round), arrays, grid, sampler, self._renumber)

    def _renumber(self, new_ids: Mapping[int, int]) -> None:
        self._server.resume_from(renumbered(self._server.save(), new_ids))

    def _round_plan(self, server_round: int) -> RoundPlan:
        return RoundPlan(server_round, "Decompressed", reads_padding=self.step_size == 1, step_size=self.step_size)

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Validate and decompress the replies, and let the inner strategy aggregate them."""
        result = self._server.aggregate_train(self._round_plan(server_round), replies, None)
        return result.arrays, MetricRecord({**(result.metrics or {}), **self.history.publish(result.report, result.validated)})

    def configure_evaluate(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Let the inner strategy build the evaluation messages, and record which nodes it sampled."""
        sample = functools.partial(self._adapter.evaluate_messages, server_round, arrays, config, grid)
        return self._server.configure_evaluate(arrays, grid, sample)
