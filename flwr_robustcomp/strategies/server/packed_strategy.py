"""`PackedStrategy`, the base of the Flower strategies that receive compressed updates and delegate rounds to a `Server`."""

from __future__ import annotations

import contextlib
import functools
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
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.strategies.downlink.encoder import DownlinkEncoder
from flwr_robustcomp.strategies.flower.builtin import (
    check_nodes,
    is_overridden,
    is_user_code,
    start_arguments,
)
from flwr_robustcomp.strategies.hosting import StrategyAdapter
from flwr_robustcomp.strategies.monitoring.history import RunHistory
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.strategies.server import Server
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.wire.flower import LOG

__all__ = ["EvaluateFn", "PackedStrategy", "of_transport", "run_loop", "supervise_start"]

EvaluateFn = Callable[[int, ArrayRecord], MetricRecord | None]
"""Flower's ``evaluate_fn``: (round, model) to metrics."""


def of_transport(name: str) -> Any:
    """Return a property that reads and writes the attribute ``name`` of a strategy's `Transport`."""

    def write(strategy: Any, value: object) -> None:
        if "_server" in vars(strategy):  # the constructor overwrites what a subclass has set before it
            setattr(strategy._server.transport, name, value)

    return property(lambda strategy: getattr(strategy._server.transport, name), write)


def run_loop(
    server: PackedStrategy,
    start: Callable[..., Result],
    args: Sequence[Any],
    options: Mapping[str, Any],
    *,
    whole: bool | None,
    is_flowers: bool,
) -> Result:
    """Call a ``start`` of any signature, so that the deadlines, download limits and observers of ``server`` apply to it.

    ``whole`` is as for `PackedStrategy.begin`. ``is_flowers`` says that the loop is Flower's, which can be left early.
    """
    named = start_arguments(start, args, options)
    for name, value in named.items():
        if name == "evaluate_fn" and (value is None or callable(value)):
            named[name] = server.observed(value)
        elif name == "initial_arrays" and isinstance(value, ArrayRecord):
            server.note_first_model(value)
        elif name == "grid" or isinstance(value, Grid):
            timeout = named.get("timeout", 3600)
            named[name] = server.begin(value, timeout if isinstance(timeout, int | float) else None, whole=whole)

    first = len(server.reports)
    with server.history.running(named.get("num_rounds"), in_flowers_loop=is_flowers) as run:
        run.result = start(*tuple(named.values())[: len(args)], **{name: named[name] for name in options})
    if isinstance(run.result, Result) and all(report.skipped for report in server.reports[first:]):
        _fill_in_first_model(run.result, named.get("initial_arrays"))
    return server.history.conclude(cast("Result", run.result))


def _fill_in_first_model(result: Result, initial: ArrayRecord | None) -> None:
    """Warn that no round gave a model, and return the initial one. Until 1.42, Flower leaves the result empty."""
    if initial and (not result.arrays or result.arrays is initial):
        LOG.warning("No round moved the model: the run returns the initial one")
        result.arrays = initial


def supervise_start(cls: Any, server_of: Callable[[Any], PackedStrategy]) -> None:
    """Let the ``start`` of a user's subclass go through `run_loop`, even if it never calls ``super()``."""
    start = cls.start
    if not is_user_code(start):
        return

    @functools.wraps(start)
    def supervised(self: Any, /, *args: Any, **options: Any) -> Result:
        return run_loop(server_of(self), functools.partial(start, self), args, options, whole=True, is_flowers=False)

    cls.start = supervised


class PackedStrategy(Strategy):
    """The part of `CompressedStrategy` that runs a whole training: its Grid, its loop and its evaluations."""

    packing: Packing = of_transport("packing")
    arrivals: Arrivals = of_transport("arrivals")
    receiver: UpdateReceiver = of_transport("receiver")
    downlink_encoder: DownlinkEncoder = of_transport("downlink_encoder")
    _train_config: Mapping[str, float] = {}  # joins the config of every training round
    _is_uncompressed: bool | None = None  # whether the whole first model travels exactly; unknown under a wrapper's start

    def __init_subclass__(cls, **options: Any) -> None:
        """Wrap a subclass's ``start``, so that deadlines and download limits apply even if it never calls ``super()``."""
        super().__init_subclass__(**options)
        supervise_start(cls, lambda strategy: strategy)

    def _serve(self, server: Server) -> None:
        self._server = server
        self.ledger = server.history.ledger
        self.reports = server.history.reports

    @property
    def history(self) -> RunHistory:
        """The run's reports, and the parts that follow them."""
        return self._server.history

    @history.setter
    def history(self, value: RunHistory) -> None:
        if "_server" in vars(self):
            self._server.history = value

    def _host(self, adapter: StrategyAdapter) -> None:
        """Let the app's own strategy sample, combine the updates and aggregate the evaluations from now on."""
        self._server.take_adapter(adapter)
        vars(self).update(adapter.sampling())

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
        args = (grid, initial_arrays, num_rounds, timeout, train_config, evaluate_config, evaluate_fn)
        return run_loop(self, super().start, args, later_options, whole=False, is_flowers=True)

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
        check_nodes(self, nodes)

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
