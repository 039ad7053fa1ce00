"""`PackedStrategy`, the base of the Flower strategies that adapt a `Server`."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy
from torch import Tensor

from flwr_robustcomp.compressors.payload import Adversary
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.packing import Packing
from flwr_robustcomp.packing.layout import Layout
from flwr_robustcomp.strategies.downlink.outgoing import Outgoing
from flwr_robustcomp.strategies.flower.builtin import check_nodes, is_overridden, is_user_code, layers_of, start_arguments
from flwr_robustcomp.strategies.flower.twin import twin
from flwr_robustcomp.strategies.hosting import Host
from flwr_robustcomp.strategies.nodes.history import RunHistory
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.strategies.server import Server
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.strategies.transport import Transport

__all__ = ["EvaluateFn", "PackedStrategy", "StandsFor", "of_transport", "start_inside"]

EvaluateFn = Callable[[int, ArrayRecord], MetricRecord | None]
"""Flower's ``evaluate_fn``: (round, model) to metrics."""

_OF_A_ROUND = ("configure_train", "aggregate_train", "configure_evaluate", "aggregate_evaluate", "summary")


def of_transport(name: str) -> Any:
    """Return a property that is an attribute of a strategy's `Transport`."""

    def write(strategy: Any, value: object) -> None:
        if "_server" in vars(strategy):  # the constructor overwrites what a subclass has set before it
            setattr(strategy._server.transport, name, value)

    return property(lambda strategy: getattr(strategy._server.transport, name), write)


def _begun_arguments(
    server: PackedStrategy, start: Callable[..., Any], args: Sequence[Any], options: Mapping[str, Any], whole: bool | None
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments of a user's ``start`` with the Grid from `PackedStrategy.begin`, and ``evaluate_fn`` observed."""
    named = start_arguments(start, args, options)
    for name, value in named.items():
        if name == "evaluate_fn" and callable(value):
            named[name] = server.observed(value)
        elif name == "grid" or isinstance(value, Grid):
            timeout = named.get("timeout", 3600)
            named[name] = server.begin(value, timeout if isinstance(timeout, int | float) else None, whole=whole)
    return tuple(named.values())[: len(args)], {name: named[name] for name in options}


def _begun(start: Callable[..., Result]) -> Callable[..., Result]:
    """Wrap a user's ``start``, whatever its signature, so that it keeps deadlines, download limits and observers."""

    @functools.wraps(start)
    def begin_and_start(self: PackedStrategy, /, *args: Any, **options: Any) -> Result:
        args, options = _begun_arguments(self, functools.partial(start, self), args, options, None)
        return start(self, *args, **options)

    return begin_and_start


def start_inside(outer: Strategy, server: PackedStrategy, inner: Strategy, *args: Any, **options: Any) -> Result:
    """Call the ``start`` of the app's strategy, in which the methods of a round are those of the ``outer`` one."""
    start = twin(inner, {name: getattr(outer, name) for name in _OF_A_ROUND}).start
    whole = is_overridden(inner, "start") or is_overridden(outer, "aggregate_train", "aggregate_evaluate")
    args, options = _begun_arguments(server, start, args, options, whole)
    result = start(*args, **options)
    initial = start_arguments(start, args, options).get("initial_arrays")
    unmoved = isinstance(result, Result) and all(report.skipped for report in server.reports)
    return _with_final_model(result, initial) if unmoved and initial else result


def _with_final_model(result: Result, initial: ArrayRecord) -> Result:
    """Put the initial model into a result without one, in place: Flower leaves it out until a round gives a model."""
    if not result.arrays and initial:
        LOG.warning("No round moved the model: the run returns the initial one")
        result.arrays = initial
    return result


class StandsFor:
    """Once it has a host, the attributes that it lacks are those of the app's strategy, to read and to set."""

    strategy: Any
    _host: Host

    def __getattr__(self, name: str) -> Any:
        """Return an attribute that this object does not have."""
        if name.startswith("__") or "_host" not in vars(self):  # copying and unpickling ask an object that has nothing yet
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return getattr(self._owner(name), name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute where it is read."""
        if "_host" not in vars(self) or name in vars(self) or hasattr(type(self), name):
            object.__setattr__(self, name, value)
        else:
            setattr(self._owner(name), name, value)

    def _owner(self, name: str) -> object:
        return self.strategy


class PackedStrategy(Strategy):
    """Base of `CompressedStrategy`, which describes the attributes, and of `Decompressed`.

    Whoever runs one need not know which of them it is.
    """

    packing: Packing = of_transport("packing")
    arrivals: Arrivals = of_transport("arrivals")
    receiver: UpdateReceiver = of_transport("receiver")
    history: RunHistory = of_transport("history")
    outgoing: Outgoing = of_transport("outgoing")
    _train_config: Mapping[str, float] = {}  # joins the config of every training round

    def __init_subclass__(cls, **options: Any) -> None:
        """Let a user's own ``start`` run on the Grid from `begin`, whether or not it calls ours."""
        super().__init_subclass__(**options)
        if is_user_code(cls.start):
            cls.start = _begun(cls.start)  # type: ignore[method-assign]

    def _serve(self, transport: Transport) -> None:
        self._server = Server(transport)
        self.ledger, self.reports = transport.history.ledger, transport.history.reports

    def begin(self, grid: Grid, timeout: float | None = 3600, *, whole: bool | None = None) -> Grid:
        """Begin a run, as `start` does; return a Grid that applies `Arrivals` and the download limits.

        Call it where a wrapper or your own loop runs the rounds: ``wrapper.start(strategy.begin(grid), ...)``. To wrap the
        Grid, wrap the result: ``strategy.start(MyGrid(strategy.begin(grid)), ...)``.

        Parameters
        ----------
        grid : Grid
            The run's.
        timeout : float or None
            Seconds that a round may take.
        whole : bool, optional
            Whether replies come as a list, as in Flower, or as a stream that only the strategy may read. By default a list,
            unless ``arrivals.memory_limit`` is set. A subclass that overrides ``aggregate_train`` always gets a list.
        """

        def reader(kind: str) -> str | None:
            return type(self).__name__ if is_overridden(self, f"aggregate_{kind}") else None

        whole = True if is_overridden(self, "start", "aggregate_train") else whole
        return self._server.transport.begin(grid, timeout, whole=whole, reader=reader)

    def start(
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
        """Run as Flower's `start` does, with later versions' options; the initial model stays where no round moves it."""
        streaming, evaluate_fn = self.begin(grid, timeout, whole=False), self.observed(evaluate_fn)
        result = super().start(
            streaming, initial_arrays, num_rounds, timeout, train_config, evaluate_config, evaluate_fn, **later_options
        )
        return _with_final_model(result, initial_arrays)

    def observed(self, evaluate_fn: EvaluateFn | None) -> EvaluateFn | None:
        """Return the function with which a run evaluates the model at the server, so that an `Observer` hears of it."""
        if evaluate_fn is None or getattr(evaluate_fn, "observed_by", None) is self:
            return evaluate_fn

        def evaluate(server_round: int, *args: Any, **options: Any) -> MetricRecord | None:  # a user's start may pass more
            metrics = evaluate_fn(server_round, *args, **options)
            if isinstance(metrics, Mapping):
                self.history.evaluated(server_round, metrics)
            return metrics

        vars(evaluate)["observed_by"] = self
        return evaluate

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        """Sum up the metrics of the replies that pass screening; count accepted and rejected ones."""
        return self._server.aggregate_evaluate(server_round, replies, self._summed_up)

    def _summed_up(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        """Return the metrics of a round of evaluation, where no strategy of the app's does that."""
        return MetricRecord()

    # -- what it can be asked beside its rounds, and the answers of one that has nothing to say -----------------------------

    def check_nodes(self, nodes: int) -> None:
        """Raise `ConfigurationError` if a round of so many nodes cannot move the model, even if every one of them replies.

        It is asked before the first round. A strategy that needs more than one reply overrides it.
        """
        check_nodes(layers_of(self)[-1], nodes)

    def draw_from(self, seed: int) -> None:
        """Draw from this seed whatever the strategy draws, if it draws anything: for runs that are to be repeated."""

    def trimmed_by_norm(self, nodes: int) -> tuple[int, float] | None:
        """Return how many of so many replies are set aside for their norm, and the order q of that norm.

        An adversary who stays under the threshold has to know both. None where no reply is set aside for its norm.
        """
        return None

    def estimate_of(self, node_id: int) -> Tensor | None:
        """Return what the next reply of a node is added to, shape (d,); None where replies count by themselves."""
        return None

    def outside_theory(self, layout: Layout, nodes: int, adversary: Adversary = "arbitrary") -> tuple[int, str] | None:
        """Return a logging level and the line that says why no theorem covers a run; None where one does, or none applies.

        Parameters
        ----------
        layout : Layout
            Of the model.
        nodes : int
            m, the nodes asked in the first round.
        adversary : {"restricted", "arbitrary"}
            What Byzantine nodes may do; a deployed server cannot know that they compress honestly.
        """
        return None
