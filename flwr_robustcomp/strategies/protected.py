"""`Protected`, which adds compression and a Byzantine defence to the app's own strategy. `configured_strategy` builds it."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result, Strategy

from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.base import CompressedStrategy, supervise_start
from flwr_robustcomp.strategies.flower.builtin import (
    carried_by,
    check_hostable,
    check_parameters,
    has_rule,
    is_overridden,
    layers_of,
)
from flwr_robustcomp.strategies.flower.hooks import Hooks
from flwr_robustcomp.strategies.flower.private import check_wrapped, is_private
from flwr_robustcomp.strategies.flower.stateful import check_state, stateful
from flwr_robustcomp.strategies.hosting import StrategyAdapter
from flwr_robustcomp.wire.flower import OldApiStrategy

_OF_A_ROUND = ("configure_train", "aggregate_train", "configure_evaluate", "aggregate_evaluate", "summary")


class Facade:
    """Stands for the app's ``strategy`` of either API, while the ``defence`` runs the rounds.

    An unknown attribute is read and written on that strategy, or on the defence if only that has it.
    """

    strategy: Any
    defence: CompressedStrategy

    def _wrap(self, adapter: StrategyAdapter, defence: CompressedStrategy) -> None:
        """Put the adapter's strategy behind the ``defence``. From then on, attributes are passed on."""
        defence._host(adapter)
        check_wrapped(defence)
        vars(self).update(strategy=adapter.strategy, defence=defence)

    @property
    def _adapter(self) -> Any:
        return self.defence._server.adapter

    def __getattr__(self, name: str) -> Any:
        """Look an unknown attribute up on the app's strategy or on the defence."""
        if name.startswith("__") or "defence" not in vars(self):  # copying and unpickling query an uninitialised object
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return getattr(self._owner(name), name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute on the object from which it is read. A new ``strategy`` runs the coming rounds."""
        if name == "strategy" and "defence" in vars(self):
            self._adopt(value)
        if "defence" not in vars(self) or name in vars(self) or hasattr(type(self), name):
            object.__setattr__(self, name, value)
        else:
            setattr(self._owner(name), name, value)

    def _owner(self, name: str) -> object:
        if not hasattr(self.strategy, name) and hasattr(self.defence, name):
            return self.defence
        return self.strategy

    def _adopt(self, strategy: Any) -> None:
        """Let another strategy run the coming rounds; raise `ConfigurationError` if it would need another wrapper."""
        adapter = self._adapter
        api = Strategy if isinstance(self.strategy, Strategy) else OldApiStrategy
        require(isinstance(strategy, api), "strategy", strategy, f"an instance of {api.__module__}.Strategy")
        if adapter.wrapper is None and strategy is not self.strategy:
            layers = [*layers_of(self.strategy), *layers_of(strategy)]
            is_fitted = adapter.replaced or any(is_private(layer) or has_rule(layer) for layer in layers)
            allowed = (
                "passed to configured_strategy where a robust rule, a privacy wrapper or a replaced step shapes the defence"
            )
            require(not is_fitted, "strategy", type(strategy).__name__, allowed)
        check_hostable(strategy, adapter.wrapper or "configured_strategy")
        core = layers_of(strategy)[-1]
        check_parameters(core)
        former_key = self.defence.arrayrecord_key
        key = getattr(core, "arrayrecord_key", former_key)
        require(key == former_key, "strategy.arrayrecord_key", key, f"{former_key!r}, as before")
        adapter.adopt(strategy)
        self.defence._host(adapter)


class Protected(Facade, FedAvg):
    """Wrap the app's strategy in a Byzantine defence, so that it aggregates only filtered and clipped updates.

    The defence receives, validates and filters the replies. The strategy's ``aggregate_train`` then gets the kept replies, with
    the defence's weights as example counts, and an error reply for each rejected one. Arrays are decoded and clipped when they
    are read. Flower's own means and optimisers get the defence's mean of the compressed updates instead.

    Parameters
    ----------
    adapter : StrategyAdapter
        Holds a Message API strategy, which samples, builds the messages, aggregates and runs the rounds.
    defence : CompressedStrategy
        Must have the same record keys. This object takes ownership of it.
    """

    def __init_subclass__(cls, **options: Any) -> None:
        """Let deadlines and download limits apply to a subclass's ``start``."""
        super().__init_subclass__(**options)
        supervise_start(cls, lambda strategy: strategy.defence)

    def __init__(self, adapter: StrategyAdapter, defence: CompressedStrategy) -> None:
        self._wrap(adapter, defence)

    @property
    def looping(self) -> Strategy:
        """The strategy whose ``start`` runs the rounds: the app's, unless only the defence overrides that method."""
        if is_overridden(self.defence, "start") and not is_overridden(self.strategy, "start"):
            return self.defence
        return self.strategy  # type: ignore[no-any-return]

    def start(self, *args: Any, **options: Any) -> Result:
        """Run the app strategy's ``start``, with this object's configure and aggregate methods."""
        looping = self.looping
        if looping is self.defence:
            return looping.start(*args, **options)
        if not is_overridden(looping, "start"):
            whole = is_overridden(self, "aggregate_train", "aggregate_evaluate")
            return self.defence._run_loop(
                functools.partial(type(looping).start, self), args, options, whole=whole, is_flowers=True
            )
        with Hooks(looping, {name: getattr(self, name) for name in _OF_A_ROUND}):
            return self.defence._run_loop(looping.start, args, options, whole=True, is_flowers=False)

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
    """Return the strategy that handles the messages: the defence of a `Protected`, or else ``strategy``."""
    return strategy.defence if isinstance(strategy, Protected) else strategy
