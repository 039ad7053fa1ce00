"""Replace one of Flower's stock strategies and keep its options."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, overload

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy
from torch import Tensor

from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.flower import LOG, OldApiStrategy
from flwr_robustcomp.old_api import numbers_of
from flwr_robustcomp.settings import TABLE, Settings
from flwr_robustcomp.strategies import CompressedStrategy, Decompressed, RobustCompressed
from flwr_robustcomp.strategies.old_api.replies import OTHER_METRICS
from flwr_robustcomp.strategies.old_api.strategy import OldStrategy
from flwr_robustcomp.strategies.registry import find_strategy
from flwr_robustcomp.strategies.server_step import Adam, Momentum, ServerStep, StepState

__all__ = ["check_stock", "configured_strategy", "optimiser_of"]

_STOCK = (
    *("FedAvg", "FedProx", "FedAvgM", "FedAdam", "FedYogi", "FedAdagrad"),
    *("FedMedian", "FedTrimmedAvg", "Krum", "MultiKrum", "Bulyan"),
)
_SAMPLING = {
    "fraction_train": "fraction_fit",
    "fraction_evaluate": "fraction_evaluate",
    "min_train_nodes": "min_fit_clients",
    "min_evaluate_nodes": "min_evaluate_clients",
    "min_available_nodes": "min_available_clients",
}
"""Sampling options, with their names in the old API."""

_OPTIONS = ("weighted_by_key", "arrayrecord_key", "configrecord_key", "train_metrics_aggr_fn", "evaluate_metrics_aggr_fn")
_OLD_OPTIONS = ("initial_parameters", "evaluate_fn", "on_fit_config_fn", "on_evaluate_config_fn")


@overload
def configured_strategy(
    stock: Strategy, run_config: Mapping[str, Any], **options: Any
) -> CompressedStrategy | Decompressed: ...
@overload
def configured_strategy(stock: OldApiStrategy, run_config: Mapping[str, Any], **options: Any) -> OldStrategy: ...
def configured_strategy(stock: Any, run_config: Mapping[str, Any], **options: Any) -> Strategy | OldStrategy:
    """Return the strategy that the run config names, with the options of a stock strategy.

    Sampling, keys, callbacks, metric aggregation, FedProx's mu and the server optimiser carry over. The rule that
    combines updates does not. Metrics thus stay weighted means, which one client can distort; `Settings.make_strategy`
    takes medians.

    Parameters
    ----------
    stock : Strategy
        FedAvg, FedProx, FedAvgM, FedAdam, FedYogi, FedAdagrad or one of Flower's robust strategies, of either API.
    run_config : mapping
        With the table that `configured_mod` reads on the clients.
    **options
        As for `Settings.make_strategy`; they take precedence.

    Examples
    --------
    >>> from flwr.serverapp.strategy import FedAvgM
    >>> strategy = configured_strategy(FedAvgM(fraction_train=0.5, server_momentum=0.8), {})
    >>> strategy.fraction_train, strategy.step
    (0.5, Momentum(step_size=1.0, beta=0.8))
    """
    check_stock(stock)
    settings, old_api = Settings.from_run_config(run_config), isinstance(stock, OldApiStrategy)
    if old_api:
        downlink = settings.downlink.name
        require(downlink in ("auto", "dense"), f"{TABLE}.downlink", downlink, "auto or dense with Flower's old API")
        kept = {name: getattr(stock, old_name) for name, old_name in _SAMPLING.items()}
        kept["train_metrics_aggr_fn"] = functools.partial(_old_metrics, stock.fit_metrics_aggregation_fn)
        kept["evaluate_metrics_aggr_fn"] = functools.partial(_old_evaluation, stock.evaluate_metrics_aggregation_fn)
    else:
        kept = {name: getattr(stock, name) for name in (*_SAMPLING, *_OPTIONS)}
    if optimiser := optimiser_of(stock):
        factory = find_strategy(f"{TABLE}.strategy", settings.strategy.name)
        if isinstance(factory, type) and issubclass(factory, RobustCompressed):
            kept["step"] = optimiser
        else:
            LOG.warning("%s takes its own step in place of %s's optimiser", settings.strategy.name, type(stock).__name__)
    strategy = settings.make_strategy(**kept | options)
    if hasattr(stock, "proximal_mu"):
        _send_with_training(strategy, "proximal_mu" if old_api else "proximal-mu", stock.proximal_mu)
    return OldStrategy(strategy, **{name: getattr(stock, name) for name in _OLD_OPTIONS}) if old_api else strategy


def check_stock(strategy: object) -> None:
    """Refuse a strategy whose behaviour `configured_strategy` would lose, subclasses included."""
    module, name = type(strategy).__module__, type(strategy).__name__
    if not module.startswith("flwr.") or name not in _STOCK:
        raise ConfigurationError(
            f"strategy must be one of Flower's {', '.join(_STOCK)}, got {module}.{name}: see docs/integration.md for others"
        )


def optimiser_of(stock: Any) -> ServerStep | None:
    """Return a stock strategy's server optimiser, if it has one."""
    name = type(stock).__name__
    if name == "FedAvgM":
        return Momentum(stock.server_learning_rate, stock.server_momentum)
    adaptive = {"FedAdam": Adam, "FedAdagrad": _Adagrad, "FedYogi": _Yogi}.get(name)
    return adaptive(stock.eta, stock.beta_1, stock.beta_2, stock.tau) if adaptive else None


@dataclass(frozen=True)
class _Adagrad(Adam):
    """Reddi et al. 2021, Algorithm 2; unlike FedAdam, Flower's has no bias correction."""

    def apply(self, update: Tensor, state: StepState, round_: int) -> tuple[Tensor, StepState]:
        first = self.beta_1 * state.get("first", 0.0) + (1 - self.beta_1) * update
        second = self.second_moment(state.get("second", 0.0), update.square())
        return self.step_size * first / (second.sqrt() + self.tau), {"first": first, "second": second}

    def second_moment(self, previous: Tensor | float, square: Tensor) -> Tensor:
        return square + previous


class _Yogi(_Adagrad):
    def second_moment(self, previous: Tensor | float, square: Tensor) -> Tensor:
        return (1 - self.beta_2) * square * (square - previous).sign() + previous


def _send_with_training(strategy: Strategy, key: str, value: float) -> None:
    configure = strategy.configure_train

    def configure_train(server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        config[key] = value
        return configure(server_round, arrays, config, grid)

    vars(strategy)["configure_train"] = configure_train


def _weighted(replies: list[RecordDict], weight_key: str) -> list[tuple[int, dict[str, Any]]]:
    """Return the (examples, metrics) pairs that the old API's aggregation functions take."""
    metrics: list[dict[str, Any]] = [{**reply.get(OTHER_METRICS, {}), **reply["metrics"]} for reply in replies]
    return [(values.pop(weight_key), values) for values in metrics]


def _old_metrics(aggregate: Any, replies: list[RecordDict], weight_key: str) -> MetricRecord:
    return numbers_of(aggregate(_weighted(replies, weight_key)) if aggregate else {})


def _old_evaluation(aggregate: Any, replies: list[RecordDict], weight_key: str) -> MetricRecord:
    pairs, metrics = _weighted(replies, weight_key), _old_metrics(aggregate, replies, weight_key)
    metrics["loss"] = sum(examples * values["loss"] for examples, values in pairs) / sum(examples for examples, _ in pairs)
    return metrics
