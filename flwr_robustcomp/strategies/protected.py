"""`Protected`, which adds compression and a Byzantine defence to the app's own strategy. `configured_strategy` builds it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Strategy

from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.base import CompressedStrategy
from flwr_robustcomp.strategies.flower.builtin import carried_by, has_rule, layers_of
from flwr_robustcomp.strategies.flower.private import is_private
from flwr_robustcomp.strategies.flower.stateful import check_state, stateful
from flwr_robustcomp.strategies.hosting import StrategyAdapter
from flwr_robustcomp.strategies.server.packed_strategy import RunsWrappedLoop, StrategyProxy

__all__ = ["Facade", "Protected", "server_of"]


class Facade(StrategyProxy):
    """A proxy for the app's strategy. Attributes that the strategy lacks are looked up on the Byzantine defence."""

    defence: CompressedStrategy

    def _wrap(self, adapter: StrategyAdapter, defence: CompressedStrategy) -> None:
        """Make this object a proxy for the app's strategy (``adapter.strategy``), with ``defence`` filtering its replies."""
        defence._serve_app(adapter)
        vars(self).update(strategy=adapter.strategy, defence=defence, _adapter=adapter)

    def _adopt(self, strategy: Any) -> None:
        """Refuse a strategy if the defence was chosen for the former one, or if it would be chosen for this one."""
        layers = [*layers_of(self.strategy), *(layers_of(strategy) if hasattr(strategy, "__dict__") else ())]
        fitted = self._adapter.replaced or any(is_private(layer) or has_rule(layer) for layer in layers)
        allowed = "passed to configured_strategy where a robust rule, a privacy wrapper or a replaced step shapes the defence"
        require(strategy is self.strategy or not fitted, "strategy", type(strategy).__name__, allowed)
        super()._adopt(strategy)

    def _owner(self, name: str) -> object:
        if not hasattr(self.strategy, name) and hasattr(self.defence, name):
            return self.defence
        return self.strategy


class Protected(Facade, RunsWrappedLoop, FedAvg):
    """Wrap the app's strategy in a Byzantine defence, so that it aggregates only filtered and clipped updates.

    The defence receives, validates and filters the replies. The strategy's ``aggregate_train`` then gets the kept replies, with
    the defence's weights as example counts, and an error reply for each rejected one. Arrays are decoded and clipped when they
    are read. Flower's own means and optimisers get the defence's mean of the compressed updates instead.

    Parameters
    ----------
    strategy : Strategy
        A Message API strategy. It samples, builds the messages, aggregates and runs the rounds.
    defence : CompressedStrategy
        Must have the same record keys and sampling options. This object takes ownership of it.
    differences : bool
        Whether the nodes reply with updates instead of weights.
    """

    def __init__(self, strategy: Strategy, defence: CompressedStrategy, *, differences: bool = False) -> None:
        self._wrap(StrategyAdapter(strategy, defence.ledger, differences=differences), defence)

    @property
    def _packed(self) -> CompressedStrategy:
        return self.defence

    def summary(self) -> None:
        """Log the settings of the app's strategy and of the defence."""
        self.strategy.summary()
        self.defence.summary()

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid, *args: Any, **options: Any
    ) -> Iterable[Message]:
        """Return the app strategy's training messages, with the model compressed for sending."""
        with self._adapter.passing(args, options):
            return self.defence.configure_train(server_round, arrays, config, grid)

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message], *args: Any, **options: Any
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Run the defence on the replies, and let the app's strategy aggregate the kept updates."""
        with self._adapter.passing(args, options):
            return self.defence.aggregate_train(server_round, replies)

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid, *args: Any, **options: Any
    ) -> Iterable[Message]:
        """Return the app strategy's evaluation messages, with the model compressed for sending."""
        with self._adapter.passing(args, options):
            return self.defence.configure_evaluate(server_round, arrays, config, grid)

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message], *args: Any, **options: Any
    ) -> MetricRecord | None:
        """Validate the evaluation replies, and let the app's strategy aggregate their metrics."""
        with self._adapter.passing(args, options):
            return self.defence.aggregate_evaluate(server_round, replies)

    @property
    def optimiser_attributes(self) -> tuple[str, ...]:
        """The attributes in which the app's strategy keeps the moments of Flower's optimiser, if that takes the steps."""
        return () if self._adapter.replaced else carried_by(self.strategy)

    def state(self) -> RecordDict:
        """Return the checkpoint state of the app's strategy and of the defence."""
        return RecordDict({**stateful(self.strategy).state(), **self.defence.state()})

    def restore(self, state: RecordDict) -> None:
        """Resume the app's strategy and the defence from a checkpoint made by `state`."""
        stateful(self.strategy).restore(state)
        self.defence.restore(state)

    def check_state(self, state: RecordDict, model: ArrayRecord) -> None:
        """Raise `ConfigurationError` unless the checkpoint state is valid for the strategy, the defence and this model."""
        check_state(self.strategy, state, model)
        self.defence.check_state(state, model)


def server_of(strategy: Strategy) -> Strategy:
    """Return the strategy that handles the messages: the robust one inside a `Protected` wrapper, or else ``strategy``."""
    return strategy.defence if isinstance(strategy, Protected) else strategy
