"""`Protected`: the app's strategy behind compression and a defence, as `configured_strategy` builds it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy

from flwr_robustcomp._compat.resuming import as_released, combining_record
from flwr_robustcomp.strategies.base import CompressedStrategy
from flwr_robustcomp.strategies.flower.builtin import is_overridden, layers_of
from flwr_robustcomp.strategies.flower.stateful import check_state, stateful
from flwr_robustcomp.strategies.hosting import Host
from flwr_robustcomp.strategies.packed_strategy import StandsFor, start_inside
from flwr_robustcomp.strategies.replies.metrics import median_metrics

__all__ = ["Facade", "Protected", "server_of"]

T = TypeVar("T")


class Facade(StandsFor):
    """Stands for the app's strategy. Attributes are that strategy's, and else those of its defence."""

    defence: CompressedStrategy

    def _stand_for(self, host: Host, defence: CompressedStrategy) -> None:
        """Let the host combine what the defence leaves. Only Flower's own evaluation is known to need the example counts."""
        function = getattr(host.core, "evaluate_metrics_aggr_fn", None)
        own_way = any(is_overridden(layer, "aggregate_evaluate") for layer in layers_of(host.strategy))
        defence._server.transport.evaluation.weight_required = not own_way and function is not median_metrics
        defence._server.host = host
        vars(self).update(strategy=host.strategy, defence=defence, _host=host)

    def _owner(self, name: str) -> object:
        return self.defence if not hasattr(self.strategy, name) and hasattr(self.defence, name) else self.strategy


class Protected(Facade, Strategy):
    """Run a strategy's own code on what a defence leaves of the replies.

    The defence receives, screens and filters a round. Then ``aggregate_train`` gets the replies that were kept, with the
    defence's weights as their example counts, and an error for each rejected one. Their arrays are decoded and clipped when
    they are read. If they reach Flower's mean unchanged, that is the defence's packed mean.

    Parameters
    ----------
    strategy : Strategy
        Of the new API. It samples, builds the messages, aggregates and runs the rounds.
    defence : CompressedStrategy
        With the same keys and sampling options. It belongs to this object from now on.
    differences : bool
        Whether the nodes reply with updates, and not with weights.
    """

    def __init__(self, strategy: Strategy, defence: CompressedStrategy, *, differences: bool = False) -> None:
        self._stand_for(Host(strategy, defence.ledger, differences=differences), defence)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """The defence's class, so that ``isinstance`` finds it beside this one: all its attributes are here."""
        return type(vars(self).get("defence", self))

    def __reduce__(self) -> tuple[Any, ...]:
        return object.__new__, (type(self),), vars(self)

    def start(self, *args: Any, **options: Any) -> Result:
        """Call the strategy's ``start``, with the rounds of this object inside."""
        return start_inside(self, self.defence, self.strategy, *args, **options)

    def summary(self) -> None:
        """Log the settings of both."""
        self.strategy.summary()
        self.defence.summary()

    def _through(self, method: Callable[..., T], arguments: tuple[Any, ...], args: Any, options: Any) -> T:
        """Call a method of the defence. A strategy's own ``start`` may pass further arguments, which are for its own."""
        self._host.call = {"args": args, "options": options}
        try:
            return method(*arguments)
        finally:
            self._host.call = {}

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid, *args: Any, **options: Any
    ) -> Iterable[Message]:
        """Return the strategy's messages, packed."""
        return self._through(self.defence.configure_train, (server_round, arrays, config, grid), args, options)

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message], *args: Any, **options: Any
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Defend, and let the strategy aggregate."""
        return self._through(self.defence.aggregate_train, (server_round, replies), args, options)

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid, *args: Any, **options: Any
    ) -> Iterable[Message]:
        """Return the strategy's messages, packed."""
        return self._through(self.defence.configure_evaluate, (server_round, arrays, config, grid), args, options)

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message], *args: Any, **options: Any
    ) -> MetricRecord | None:
        """Screen, and let the strategy aggregate."""
        return self._through(self.defence.aggregate_evaluate, (server_round, replies), args, options)

    def state(self) -> RecordDict:
        """Return what a checkpoint keeps of both."""
        return RecordDict({**stateful(self.strategy).state(), **self.defence.state(), **combining_record(self)})

    def restore(self, state: RecordDict) -> None:
        """Resume from `state`."""
        with as_released(self, state, keep=True):
            stateful(self.strategy).restore(state)
            self.defence.restore(state)

    def check_state(self, state: RecordDict, model: ArrayRecord) -> None:
        """Raise `ConfigurationError` unless this is the state of a run of this model."""
        with as_released(self, state, keep=False):
            check_state(self.strategy, state, model)
            self.defence.check_state(state, model)


def server_of(strategy: Strategy) -> Strategy:
    """Return the strategy that sends and receives for this one: its defence, or itself."""
    return strategy.defence if isinstance(strategy, Protected) else strategy
