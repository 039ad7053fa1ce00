"""`PackedStrategy`, the base of the Flower strategies that receive compressed updates and delegate rounds to a `Server`."""

from __future__ import annotations

import contextlib
import functools
from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, cast

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._internal.version import __version__
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.payload import Adversary
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.strategies.downlink.encoder import DownlinkEncoder
from flwr_robustcomp.strategies.flower.builtin import (
    check_hostable,
    check_nodes,
    check_parameters,
    is_overridden,
    is_user_code,
    layers_of,
    start_arguments,
)
from flwr_robustcomp.strategies.flower.hooks import Hooks
from flwr_robustcomp.strategies.hosting import StrategyAdapter
from flwr_robustcomp.strategies.monitoring.history import RunHistory
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.strategies.server import Server
from flwr_robustcomp.strategies.server.transport import Transport
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.wire.flower import LOG, OldApiStrategy

__all__ = ["EvaluateFn", "PackedStrategy", "RunsWrappedLoop", "StrategyProxy", "of_transport"]

EvaluateFn = Callable[[int, ArrayRecord], MetricRecord | None]
"""Flower's ``evaluate_fn``: (round, model) to metrics."""

_OF_A_ROUND = ("configure_train", "aggregate_train", "configure_evaluate", "aggregate_evaluate", "summary")


def of_transport(name: str) -> Any:
    """Return a property that reads and writes the attribute ``name`` of a strategy's `Transport`."""

    def write(strategy: Any, value: object) -> None:
        if "_server" in vars(strategy):  # the constructor overwrites what a subclass has set before it
            setattr(strategy._server.transport, name, value)

    return property(lambda strategy: getattr(strategy._server.transport, name), write)


def _begun_arguments(
    server: PackedStrategy, start: Callable[..., Any], args: Sequence[Any], options: Mapping[str, Any], whole: bool | None
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the positional and keyword arguments for a user's ``start``, with the Grid and ``evaluate_fn`` wrapped.

    The wrapped Grid enforces deadlines and download limits; ``whole`` makes it return replies as a list rather than a stream.
    The wrapped ``evaluate_fn`` also sends its metrics to the `Observer`.
    """
    named = start_arguments(start, args, options)
    for name, value in named.items():
        if name == "evaluate_fn" and callable(value):
            named[name] = server.observed(value)
        elif name == "initial_arrays" and isinstance(value, ArrayRecord):
            server.note_first_model(value)
        elif name == "grid" or isinstance(value, Grid):
            timeout = named.get("timeout", 3600)
            named[name] = server.begin(value, timeout if isinstance(timeout, int | float) else None, whole=whole)
    return tuple(named.values())[: len(args)], {name: named[name] for name in options}


def _begun(start: Callable[..., Result]) -> Callable[..., Result]:
    """Wrap a user's ``start`` method, of any signature, so that deadlines, download limits and observers still apply."""

    @functools.wraps(start)
    def begin_and_start(self: PackedStrategy, /, *args: Any, **options: Any) -> Result:
        args, options = _begun_arguments(self, functools.partial(start, self), args, options, None)
        planned = start_arguments(functools.partial(start, self), args, options).get("num_rounds")
        with self.history.running(planned, in_flowers_loop=False) as run:
            run.result = start(self, *args, **options)
        return self.history.conclude(cast("Result", run.result))

    return begin_and_start


def _with_final_model(result: Result, initial: ArrayRecord) -> Result:
    """Fill in the initial model, in place, and warn, if no round gave a model. Until 1.42 Flower leaves the result empty."""
    if initial and (not result.arrays or result.arrays is initial):
        LOG.warning("No round moved the model: the run returns the initial one")
        result.arrays = initial
    return result


class StrategyProxy:
    """Mixin for strategy wrappers: once constructed, they forward reads and writes of unknown attributes to the wrapped one."""

    strategy: Any
    _adapter: StrategyAdapter

    def __getattr__(self, name: str) -> Any:
        """Delegate the lookup of an unknown attribute to the wrapped strategy."""
        if name.startswith("__") or "_adapter" not in vars(self):  # copying and unpickling query an uninitialised object
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return getattr(self._owner(name), name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute on this object if it is defined here, and otherwise on the wrapped strategy."""
        if name == "strategy" and "_adapter" in vars(self):
            self._adopt(value)
        if "_adapter" not in vars(self) or name in vars(self) or hasattr(type(self), name):
            object.__setattr__(self, name, value)
        else:
            setattr(self._owner(name), name, value)

    def _adopt(self, strategy: Any) -> None:
        """Let another strategy run the coming rounds; raise `ConfigurationError` if it would need another wrapper."""
        adapter = self._adapter
        api = Strategy if isinstance(adapter.strategy, Strategy) else OldApiStrategy
        require(isinstance(strategy, api), "strategy", strategy, f"an instance of {api.__module__}.Strategy")
        check_hostable(strategy, adapter.wrapper or "configured_strategy")
        check_parameters(core := layers_of(strategy)[-1])
        receiver, evaluation = self._server.transport.receiver, self._server.transport.evaluation
        key = getattr(core, "arrayrecord_key", receiver.arrays_key)
        require(key == receiver.arrays_key, "strategy.arrayrecord_key", key, f"{receiver.arrays_key!r}, as before")
        adapter.adopt(strategy)
        receiver.weight_key = evaluation.weight_key = getattr(core, "weighted_by_key", receiver.weight_key)
        evaluation.weight_required = adapter.evaluation_is_weighted

    def _owner(self, name: str) -> object:
        return self.strategy


class RunsWrappedLoop(StrategyProxy):
    """Mixin for wrappers of a Message API strategy, whose ``start`` may be the user's own training loop."""

    @property
    @abstractmethod
    def _packed(self) -> PackedStrategy:
        """The strategy that keeps the reply deadlines and the observer."""

    def start(self, *args: Any, **options: Any) -> Result:
        """Run the wrapped strategy's ``start``, with this object's configure and aggregate methods."""
        inner = self.strategy
        server = self._packed
        own = is_overridden(inner, "start")
        start = inner.start if own else functools.partial(type(inner).start, self)
        whole = own or is_overridden(self, "aggregate_train", "aggregate_evaluate")
        args, options = _begun_arguments(server, start, args, options, whole)

        redirected = Hooks(inner, {name: getattr(self, name) for name in _OF_A_ROUND}) if own else contextlib.nullcontext()
        named = start_arguments(start, args, options)
        with redirected, server.history.running(named.get("num_rounds"), in_flowers_loop=not own) as run:
            run.result = start(*args, **options)

        result: Result = server.history.conclude(run.result)
        initial = named.get("initial_arrays")
        unmoved = isinstance(result, Result) and all(report.skipped for report in server.reports)
        return _with_final_model(result, initial) if unmoved and initial else result


class PackedStrategy(Strategy):
    """Common interface of the strategies that receive compressed updates: `CompressedStrategy` and `Decompressed`."""

    packing: Packing = of_transport("packing")
    arrivals: Arrivals = of_transport("arrivals")
    receiver: UpdateReceiver = of_transport("receiver")
    history: RunHistory = of_transport("history")
    downlink_encoder: DownlinkEncoder = of_transport("downlink_encoder")
    _train_config: Mapping[str, float] = {}  # joins the config of every training round
    _is_uncompressed: bool | None = None  # whether the whole first model travels exactly; unknown under a wrapper's start

    def __init_subclass__(cls, **options: Any) -> None:
        """Wrap a subclass's ``start``, so that deadlines and download limits apply even if it never calls ``super()``."""
        super().__init_subclass__(**options)
        if is_user_code(cls.start):
            cls.start = _begun(cls.start)  # type: ignore[method-assign]

    def _serve(self, transport: Transport) -> None:
        self._server = Server(transport)
        self.ledger, self.reports = transport.history.ledger, transport.history.reports

    def _serve_app(self, adapter: StrategyAdapter) -> None:
        """Let the app's own strategy sample, combine the updates and aggregate the evaluations from now on."""
        self._server.take_adapter(adapter)

    def note_first_model(self, arrays: ArrayRecord) -> None:
        """Let `summary` know the model that a run starts from."""
        self._is_uncompressed = None
        with contextlib.suppress(ConfigurationError):  # the first round refuses such a model
            self._is_uncompressed = self.packing.sends_all_exactly(wire.shared_tensors(arrays))

    @property
    def _compression(self) -> str:
        """The compressor, as `summary` names it."""
        if self._is_uncompressed:
            return "none, because the updates of so small a model travel exactly (docs/guide/bits.md#what-saves-nothing)"
        if self._is_uncompressed is None and isinstance(self.packing.compressor, Arraywise):
            return f"{self.packing}, unless the model is so small that its updates travel exactly"
        return str(self.packing)

    def _log_version(self) -> None:
        """Name this release in `summary`, so that a log says what wrote it."""
        LOG.info("\t├──> flwr_robustcomp %s", __version__)

    def begin(self, grid: Grid, timeout: float | None = 3600, *, whole: bool | None = None) -> Grid:
        """Prepare a run, as `start` does, and return a Grid that enforces reply deadlines and download limits.

        Call this if a wrapper or your own loop runs the rounds: ``wrapper.start(strategy.begin(grid), ...)``. To wrap the Grid,
        wrap the result: ``strategy.start(MyGrid(strategy.begin(grid)), ...)``. ``timeout`` is in seconds per round.

        With ``whole``, replies come as a list, as in Flower; otherwise as a stream that only the strategy may read. The default
        is a list, unless ``arrivals.memory_limit`` is set. A subclass that overrides ``aggregate_train`` always gets a list.
        """

        def reader(kind: str) -> str | None:
            return type(self).__name__ if is_overridden(self, f"aggregate_{kind}") else None

        whole = True if is_overridden(self, "start", "aggregate_train") else whole
        return self._server.transport.begin(grid, timeout, whole=whole, reader=reader)

    def start(  # type: ignore[override]  # an app's override need not know the options of later Flowers
        self,
        grid: Grid,
        initial_arrays: ArrayRecord,
        num_rounds: int = 3,
        timeout: float = 3600,
        train_config: ConfigRecord | None = None,
        evaluate_config: ConfigRecord | None = None,
        evaluate_fn: EvaluateFn | None = None,
        **later_options: Any,
    ) -> Result:
        """Run like Flower's `start`, and forward extra options. An exception that ends the run has its ``result`` so far."""
        self.note_first_model(initial_arrays)
        streaming, evaluate_fn = self.begin(grid, timeout, whole=False), self.observed(evaluate_fn)
        with self.history.running(num_rounds) as run:
            run.result = super().start(
                streaming, initial_arrays, num_rounds, timeout, train_config, evaluate_config, evaluate_fn, **later_options
            )
        return self.history.conclude(_with_final_model(run.result, initial_arrays))

    def observed(self, evaluate_fn: EvaluateFn | None) -> EvaluateFn | None:
        """Wrap the server-side ``evaluate_fn`` so that its metrics also reach the alarm, the policy and the `Observer`."""
        self.history.progress.has_evaluate_fn = evaluate_fn is not None
        if evaluate_fn is None or getattr(evaluate_fn, "observed_by", None) is self:
            return evaluate_fn

        def evaluate(server_round: int, *args: Any, **options: Any) -> MetricRecord | None:  # a user's start may pass more
            metrics = evaluate_fn(server_round, *args, **options)
            model = next((value for value in (*args, *options.values()) if isinstance(value, ArrayRecord)), None)
            if isinstance(metrics, Mapping):
                self.history.evaluated(server_round, metrics, model=model)
            self.history.progress.end_round(server_round, model)
            return metrics

        vars(evaluate)["observed_by"] = self
        return evaluate

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        """Aggregate the metrics of the valid evaluation replies, and add the numbers of accepted and rejected replies."""
        metrics = self._server.aggregate_evaluate(server_round, replies, self._summed_up)
        if not self.history.progress.has_evaluate_fn:
            self.history.progress.end_round(server_round)
        return metrics

    def _summed_up(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        """Aggregate the evaluation metrics; empty unless overridden. Not called if the app has its own strategy."""
        return MetricRecord()

    # -- optional hooks, with their defaults ---------------------------------------------------------------------------------

    def check_nodes(self, nodes: int) -> None:
        """Raise `ConfigurationError` if ``nodes`` nodes are too few for a round to succeed, even if all reply.

        Called before the first round. Override it in a strategy that needs more than one reply.
        """
        check_nodes(layers_of(self)[-1], nodes)

    def draw_from(self, seed: int) -> None:
        """Seed the strategy's randomness, if it has any, to make a run reproducible."""

    def trimmed_by_norm(self, nodes: int) -> tuple[int, float] | None:
        """Return how many of ``nodes`` replies the strategy drops by norm, and the norm's order; None if it never does.

        Simulated attackers use these values to craft updates that are just short enough not to be dropped.
        """
        return None

    def estimate_of(self, node_id: int) -> Tensor | None:
        """Return the server's running estimate of a node's update, as in EF21, shape (d,); None if it keeps none."""
        return None

    def outside_theory(self, layout: Layout, nodes: int, adversary: Adversary = "arbitrary") -> tuple[int, str] | None:
        """Return a log level and a message that explains why no theorem covers the run; None if there is nothing to report.

        ``layout`` describes the model, and ``nodes`` is the number sampled in the first round. A "restricted" ``adversary``
        compresses honestly, which a deployed server cannot assume.
        """
        return None
