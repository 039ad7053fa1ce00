"""Any Flower strategy over compressed updates."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy

from flwr_robustcomp import wire
from flwr_robustcomp._compat.strategies import decompressed_aliases
from flwr_robustcomp.compressors import Choice, Compressor
from flwr_robustcomp.downlink import Downlink
from flwr_robustcomp.errors import require
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.packing import Granularity, Packing
from flwr_robustcomp.strategies.base import CompressedStrategy
from flwr_robustcomp.strategies.core.next_model import median_delta
from flwr_robustcomp.strategies.flower.builtin import (
    check_inner,
    core_of,
    starts_itself,
)
from flwr_robustcomp.strategies.flower.dense_replies import (
    ask_readably,
    dense_replies,
    warn_of_updates,
)
from flwr_robustcomp.strategies.flower.handing_over import sums_up_itself
from flwr_robustcomp.strategies.flower.private import check_model, check_wrapped, is_clipped, leave_out
from flwr_robustcomp.strategies.flower.stateful import check_state, stateful
from flwr_robustcomp.strategies.nodes.history import LEDGER_RECORD
from flwr_robustcomp.strategies.nodes.sampling import Need
from flwr_robustcomp.strategies.packed_strategy import PackedStrategy, begun_arguments
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.running import combine_by, standing_in, sum_up_by
from flwr_robustcomp.strategies.server_step import check_step_size
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals

__all__ = ["Decompressed"]


@decompressed_aliases
class Decompressed(PackedStrategy):
    """Put screening and decompression before any of Flower's strategies.

    The inner strategy sees ordinary dense replies, w_t - gamma Q(x) for each client, and only those that passed screening.
    It may build its own messages: w_t is the model that it sent to that client.

    Parameters
    ----------
    strategy : Strategy
        FedAvg or one of its descendants (FedMedian, FedTrimmedAvg, Krum, MultiKrum, Bulyan, FedAdam, one of your own), or a
        wrapper of one that keeps it as ``strategy``, such as Flower's for differential privacy.
    compressor, granularity, uncompressed
        Those of `Packing`, equal to the clients'; or a `Packing` as ``compressor``.
    step_size : float
        gamma; 1 where clients reply with weights.
    on_round, policy : callable, Policy, optional
        As for `CompressedStrategy`. ``kept`` of a `RoundReport` are the replies handed to the inner strategy.
    downlink, arrivals : Downlink, Arrivals, optional
        How the model travels to the nodes, and how long a round waits; by default as Flower does both.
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
        At construction for a strategy that cannot work on dense replies, or a parameter out of range. In the first round for
        a model that Flower's clipping cannot read, and where a wrapper for differential privacy stands outside.

    Notes
    -----
    Memory is the inner strategy's: the dense replies of all clients at once. The inner strategy weights clients as it
    always does, by the number of examples that they claim. Metrics are summed up by `medians`, unless the inner strategy
    has a function of its own for them, or its own ``aggregate_evaluate``.

    *A reply's records* reach the inner strategy as the training function sent them, further MetricRecords and ConfigRecords
    included; nothing is filled in. Flower's means take them although they differ. Where a strategy of your own raises, the
    replies whose records differ from the majority's are rejected, and it is called once more without them, but not inside a
    wrapper for differential privacy, whose noise is drawn once. If it raises on replies that are all alike, that is its own
    fault: the exception leaves `aggregate_train`, until a round has succeeded. After that the round is skipped, which the
    policy counts as a round without quorum.

    *Attributes and methods* that this class does not have are the inner strategy's. If it has a `start` of its own, that one
    runs, with the rounds of this class inside.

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
        check_inner(strategy, packed=(CompressedStrategy, Decompressed))
        check_step_size(step_size)
        require(reply in ("weights", "update"), "reply", reply, "one of weights, update")
        self.strategy = strategy
        self._core = core = core_of(strategy)
        self.step_size = step_size
        self._reply = reply
        packing = Packing.of(compressor, granularity, uncompressed)
        self._set_up(
            packing,
            core,
            on_round=on_round,
            policy=policy,
            downlink=downlink.sparing(packing.uncompressed) if isinstance(downlink, Downlink) else downlink,
            arrivals=arrivals,
            weight_required=True,
            evaluation_weight_required=sums_up_itself(strategy),
        )
        self._evaluated = False
        self._theirs: dict[str, Callable[..., Any]] = {}

    def __getattr__(self, name: str) -> Any:
        """Return what the inner strategy has under a name that this class does not have."""
        if name.startswith("__") or "strategy" not in vars(self):  # copying and unpickling ask an object that has nothing yet
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return getattr(self.strategy, name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute of the inner strategy, unless it is one of this class."""
        ours = "_theirs" not in vars(self) or name in vars(self) or hasattr(type(self), name)
        if ours:
            object.__setattr__(self, name, value)
        else:
            setattr(self.strategy, name, value)

    def start(self, grid: Grid, initial_arrays: ArrayRecord, *args: Any, **kwargs: Any) -> Result:
        """Run the rounds by the inner strategy's own ``start`` if it has one, else as Flower's strategies do.

        Parameters
        ----------
        grid : Grid
            Passed on.
        initial_arrays : ArrayRecord
            The model to begin with.
        *args, **kwargs
            Those of the ``start`` that runs, such as ``num_rounds`` and ``timeout``.

        Returns
        -------
        Result
            With the initial model where no round gave one.
        """
        if not starts_itself(self.strategy):
            return super().start(grid, initial_arrays, *args, **kwargs)
        args, kwargs = begun_arguments(self, self.strategy.start, (grid, initial_arrays, *args), kwargs, whole=True)
        with standing_in(self, self.strategy, self._theirs):
            result = self.strategy.start(*args, **kwargs)
        unmoved = isinstance(result, Result) and all(report.skipped for report in self.reports)
        return self._with_final_model(result, initial_arrays) if unmoved else result

    def state(self) -> RecordDict:
        """Return what a checkpoint keeps: the records of the strategy inside, and the ledger."""
        return RecordDict({**stateful(self.strategy).state(), LEDGER_RECORD: self.history.state(), **self._forms_state()})

    def restore(self, state: RecordDict) -> None:
        """Go on from what `state` returned; `ConfigurationError` where the ledger is missing or another."""
        stateful(self.strategy).restore(state)
        self._restore_forms(state)
        self.history.restore(state.get(LEDGER_RECORD))

    def check_state(self, state: RecordDict, model: ArrayRecord) -> None:
        """Raise `ConfigurationError` unless the strategy inside can have this state in a run of this model."""
        check_state(self.strategy, state, model)

    def summary(self) -> None:
        """Log the configuration, the inner strategy's included."""
        LOG.info("\t├──> Decompressed %s:", type(self.strategy).__name__)
        LOG.info("\t│\t└── Compressor: %s; step size: %g", self.packing, self.step_size)
        self._inner("summary")()

    def configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Ask as the inner strategy does, of the nodes that are not left out; remember w_t and who was asked."""
        check_wrapped(self)
        config.update(self._train_config)
        check_model(self.strategy, wire.shared_tensors(arrays))
        sample = functools.partial(ask_readably, self._inner("configure_train"), server_round, arrays, config)
        need = Need(type(self._core).__name__, self.check_nodes)
        return self._ask_to_train(server_round, arrays, grid, self._core, sample, need)

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Screen, decompress, and let the inner strategy aggregate."""
        screened = self._received(replies)
        leave_out(screened, self.strategy, self._core.weighted_by_key)
        if self._reply == "weights" and self.step_size == 1 and not self.reports:
            warn_of_updates(screened.accepted, self.receiver.expected, "Decompressed")
        changed: set[str] = set()
        replies_of = functools.partial(
            dense_replies,
            receiver=self.receiver,
            step_size=self.step_size,
            key=self._core.arrayrecord_key,
            clipped=is_clipped(self.strategy),
            changed=changed,
            reply=self._reply,
        )
        aggregate = functools.partial(self._inner("aggregate_train"), server_round)
        result = combine_by(
            self.strategy,
            aggregate,
            replies_of,
            screened,
            self.receiver.expected,
            self.reports,
            changed,
            policy=self.history.policy,
        )
        kept = tuple(update.node_id for update in screened.accepted) if result.called else ()
        report = self.outgoing.traffic.account(
            RoundReport(server_round, kept=kept, skipped=result.skipped, quorum=result.quorum),
            delta=median_delta(screened.accepted),
            step=result.step,
        )
        merged = MetricRecord({**result.metrics, **self.history.publish(report, screened)})
        return (wire.to_arrays(result.model) if result.model else None), merged

    def configure_evaluate(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Ask as the inner strategy does; remember who was asked."""
        return self._ask_to_evaluate(self._inner("configure_evaluate"), server_round, arrays, config, grid)

    def _summed_up(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        """Let the inner strategy sum up; its default are the medians."""
        aggregate = functools.partial(self._inner("aggregate_evaluate"), server_round)
        metrics, worked = sum_up_by(self._core, aggregate, accepted, self._core.weighted_by_key, proven=self._evaluated)
        self._evaluated |= worked
        return metrics

    def _inner(self, name: str) -> Callable[..., Any]:
        """Return a method of the inner strategy, its own also while ours stands in its place."""
        method: Callable[..., Any] = self._theirs.get(name) or getattr(self.strategy, name)
        return method
