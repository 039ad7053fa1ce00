"""Any Flower strategy over compressed updates."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy

from flwr_robustcomp import wire
from flwr_robustcomp._compat.strategies import decompressed_aliases
from flwr_robustcomp.compressors import Choice, Compressor
from flwr_robustcomp.downlink import Downlink
from flwr_robustcomp.errors import in_words, require, where
from flwr_robustcomp.flower import LOG, private_copy
from flwr_robustcomp.packing import Granularity, Packing
from flwr_robustcomp.strategies.base import CompressedStrategy
from flwr_robustcomp.strategies.core.next_model import is_finite_model, median_delta, step_length
from flwr_robustcomp.strategies.downlink.contents import timeout_of
from flwr_robustcomp.strategies.flower.builtin import (
    attributes,
    carried_by,
    check_inner,
    core_of,
    is_finite_state,
    layers_of,
    starts_itself,
)
from flwr_robustcomp.strategies.flower.dense_replies import (
    ask_readably,
    contents_as_sent,
    dense_replies,
    has_form_of,
    in_model_dtypes,
    warn_of_updates,
    with_content,
)
from flwr_robustcomp.strategies.flower.handing_over import lenient, odd_ones, sums_up_itself, without_odd_ones
from flwr_robustcomp.strategies.flower.private import PRIVATE, check_model, check_wrapped, is_clipped, leave_out
from flwr_robustcomp.strategies.flower.stateful import check_state, stateful
from flwr_robustcomp.strategies.nodes.history import LEDGER_RECORD
from flwr_robustcomp.strategies.nodes.sampling import Need
from flwr_robustcomp.strategies.packed_strategy import PackedStrategy
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.replies.metrics import medians
from flwr_robustcomp.strategies.replies.screening import Screened
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.server_step import check_step_size
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals

__all__ = ["Decompressed"]

_EVALUATE_FN = 4
"""Its place among the arguments of Flower's ``start`` that follow the model."""

_OF_A_ROUND = ("configure_train", "aggregate_train", "configure_evaluate", "aggregate_evaluate", "summary")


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
        grid = self.begin(grid, timeout_of(args, kwargs), whole=True)
        args, kwargs = self._observed_options(args, kwargs)
        # Its `self.configure_train` must be ours, and a `super()` in it must find its own class: so ours are set on the object.
        self._theirs = {name: getattr(self.strategy, name) for name in _OF_A_ROUND}
        try:
            with attributes(self.strategy, {name: getattr(self, name) for name in _OF_A_ROUND}):
                result = self.strategy.start(grid, initial_arrays, *args, **kwargs)
        finally:
            self._theirs = {}
        return self._with_final_model(result, initial_arrays) if isinstance(result, Result) else result

    def _observed_options(self, args: tuple[Any, ...], options: dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the arguments of ``start`` that follow the model, with ``evaluate_fn``, if given, as `observed`."""
        if len(args) > _EVALUATE_FN:
            return (*args[:_EVALUATE_FN], self.observed(args[_EVALUATE_FN]), *args[_EVALUATE_FN + 1 :]), options
        return args, {name: self.observed(value) if name == "evaluate_fn" else value for name, value in options.items()}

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
        check_model(self.strategy, wire.shared_tensors(arrays))
        sample = functools.partial(ask_readably, self._inner("configure_train"), server_round, arrays, config)
        need = Need(type(self._core).__name__, self.check_nodes)
        return self._ask_to_train(server_round, arrays, grid, self._core, sample, need)

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Screen, decompress, and let the inner strategy aggregate."""
        screened = self._received(replies)
        leave_out(screened, self.strategy, self._core)
        before = {name: getattr(self._core, name) for name in carried_by(self._core) or ()}
        if self._reply == "weights" and self.step_size == 1 and not self.reports:
            warn_of_updates(screened.accepted, self.receiver.expected, "Decompressed")
        changed: set[str] = set()
        arrays, metrics, skipped = self._aggregated(server_round, screened, before, changed)
        called = skipped is None
        model = None if arrays is None else in_model_dtypes(arrays, self.receiver.model, changed)
        if called:
            if model is None:
                skipped = "the inner strategy gave no result"
            elif not is_finite_model(model, self.receiver.model):
                skipped = "the inner strategy's result is not finite"
            elif not is_finite_state(self._core, self.receiver.model):
                skipped = "what the inner strategy carries to the next round is not finite"
        if skipped is not None:  # a step that was not made leaves nothing behind
            self._take_back(before)
        kept = tuple(u.node_id for u in screened.accepted) if called else ()
        # A strategy with a model for each group of nodes need not return a global one.
        quorum = model is not None or (called and bool(self.receiver.expected.personal))
        step = None
        if model and not skipped and has_form_of(model, self.receiver.model):
            step = step_length(self.receiver.model, model, self.receiver.expected.layout)
        report = self.outgoing.traffic.account(
            RoundReport(server_round, kept=kept, skipped=skipped, quorum=quorum),
            delta=median_delta(screened.accepted),
            step=step,
        )
        merged = MetricRecord({**(metrics or {}), **self.history.publish(report, screened)})
        return (wire.to_arrays(model) if model and not skipped else None), merged

    def configure_evaluate(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Ask as the inner strategy does; remember who was asked."""
        return self._ask_to_evaluate(self._inner("configure_evaluate"), server_round, arrays, config, grid)

    def _summed_up(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        """Let the inner strategy sum up; its default are the medians."""
        if not accepted:
            return MetricRecord()
        replies = [with_content(reply.message, private_copy(reply.message.content)) for reply in accepted]
        odd, metrics = odd_ones([reply.content for reply in replies]), [reply.metrics for reply in accepted]
        try:
            with lenient(self._core, training=False):
                summary = self._inner("aggregate_evaluate")(server_round, replies)
        except Exception as error:
            if not odd and not self._evaluated:
                raise  # as in training
            LOG.warning("aggregate_evaluate raised %s: the medians stand in for it in this round", in_words(error))
            return self._medians(metrics)
        self._evaluated = True
        return MetricRecord(dict(summary or {}))

    def _inner(self, name: str) -> Callable[..., Any]:
        """Return a method of the inner strategy, its own also while ours stands in its place."""
        method: Callable[..., Any] = self._theirs.get(name) or getattr(self.strategy, name)
        return method

    def _medians(self, metrics: Sequence[Any]) -> MetricRecord:
        return medians(metrics, self._core.weighted_by_key)

    def _aggregated(
        self, server_round: int, screened: Screened, before: dict[str, Any], changed: set[str]
    ) -> tuple[ArrayRecord | None, MetricRecord | None, str | None]:
        """Return what the inner strategy makes of the accepted replies, and why the round is skipped where it is."""
        repeatable = not any(isinstance(layer, PRIVATE) for layer in layers_of(self.strategy))
        while True:
            updates = screened.accepted
            skipped = self.history.policy.shortfall(len(updates), screened.voters)
            if skipped is not None:
                return None, None, skipped
            dense = dense_replies(
                updates,
                self.receiver,
                self.step_size,
                self._core.arrayrecord_key,
                clipped=is_clipped(self.strategy),
                changed=changed,
                reply=self._reply,
            )
            contents = [message.content for message in dense]
            abstentions = contents_as_sent(screened.abstentions, self.receiver.expected)
            try:
                with (
                    lenient(self._core, training=True, abstentions=abstentions),
                    np.errstate(over="ignore", invalid="ignore"),  # what overflows is found afterwards
                ):
                    arrays, inner_metrics = self._inner("aggregate_train")(server_round, dense)
                return arrays, inner_metrics, None
            except Exception as error:
                self._take_back(before)
                if repeatable and without_odd_ones(screened, contents, error):
                    repeatable = False  # once
                    continue
                if all(report.skipped is not None for report in self.reports):
                    raise  # no round has succeeded: nothing says that it is a client's fault
                LOG.warning("Where the inner strategy raised:\n%s", where(error))
                return None, None, f"the inner strategy raised {in_words(error)}"

    def _take_back(self, before: dict[str, Any]) -> None:
        for name, value in before.items():
            setattr(self._core, name, value)
