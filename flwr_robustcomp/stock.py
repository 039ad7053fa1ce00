"""`configured_strategy`: add compression and the defence to the strategy that an app has."""

from __future__ import annotations

import copy
import functools
import inspect
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, overload

from flwr.app import MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg, Strategy

from flwr_robustcomp import strategies
from flwr_robustcomp._internal.lazy import is_instance
from flwr_robustcomp.component import Component
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.flower import LOG, OldApiStrategy
from flwr_robustcomp.old_api import numbers_of
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.settings import TABLE, Settings
from flwr_robustcomp.strategies import CompressedStrategy, Decompressed, RobustCompressed
from flwr_robustcomp.strategies.flower.builtin import TREES_REFUSED, check_parameters, layers_of
from flwr_robustcomp.strategies.flower.private import is_private
from flwr_robustcomp.strategies.hosting import Facade
from flwr_robustcomp.strategies.protected import Protected
from flwr_robustcomp.strategies.registry import find_strategy
from flwr_robustcomp.strategies.replies.metrics import median_metrics
from flwr_robustcomp.strategies.server_step import Adagrad, Adam, Momentum, ServerStep, Yogi

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.old_api.protected_fit import ProtectedFit
    from flwr_robustcomp.strategies.old_api.strategy import OldStrategy

__all__ = ["check_stock", "configured_strategy", "optimiser_of"]

_Adagrad, _Yogi = Adagrad, Yogi  # pickles of earlier releases have these names

_MEANS = ("FedAvg", "FedProx", "FedAvgM", "FedAdam", "FedYogi", "FedAdagrad")
"""Flower's strategies, in both APIs, that are nothing but options of `RobustCompressed`."""

_RULES = ("FedMedian", "FedTrimmedAvg", "Krum", "MultiKrum", "Bulyan")
"""Those with a defence of their own."""

_REFUSED = {"FedXgb": TREES_REFUSED, "FedAvgAndroid": "it sends arrays without their shapes, to clients that run no mods"}
"""By the beginnings of their names."""

_SAMPLING = {
    "fraction_train": "fraction_fit",
    "fraction_evaluate": "fraction_evaluate",
    "min_train_nodes": "min_fit_clients",
    "min_evaluate_nodes": "min_evaluate_clients",
    "min_available_nodes": "min_available_clients",
}
"""Sampling options, with their names in the old API."""

_KEYS = ("weighted_by_key", "arrayrecord_key", "configrecord_key")
_METRICS = ("train_metrics_aggr_fn", "evaluate_metrics_aggr_fn")
_OLD_OPTIONS = ("initial_parameters", "evaluate_fn", "on_fit_config_fn", "on_evaluate_config_fn")


@overload
def configured_strategy(
    stock: Strategy, run_config: Mapping[str, Any], **options: Any
) -> CompressedStrategy | Decompressed | Protected: ...
@overload
def configured_strategy(stock: OldApiStrategy, run_config: Mapping[str, Any], **options: Any) -> OldStrategy | ProtectedFit: ...
def configured_strategy(stock: Any, run_config: Mapping[str, Any], **options: Any) -> Strategy | OldApiStrategy:
    """Return your strategy with the compression and the defence that the run config names.

    Its sampling, callbacks, metrics, optimiser and overridden methods stay. If it reads the replies' arrays, it gets them
    dense, after the defence. docs/integration.md says what changes for robust rules and under differential privacy.

    Parameters
    ----------
    stock : Strategy
        Any that averages arrays, of either API: one of Flower's, a subclass, or a wrapper that keeps it as ``strategy``.
    run_config : mapping
        With the table that `configured_mod` reads on the clients.
    **options
        As for `Settings.make_strategy`, such as ``roster`` and ``on_round``.

    Notes
    -----
    If your metrics function raises, or returns a minority's NaN, it runs again without the replies that differ from most. If it
    still raises, medians stand in.

    Examples
    --------
    >>> from flwr.serverapp.strategy import FedAvg
    >>> from flwr_robustcomp import configured_strategy
    >>> class Saving(FedAvg):
    ...     folder = "models"
    >>> strategy = configured_strategy(Saving(fraction_train=0.5), {})
    >>> strategy.folder, strategy.fraction_train, strategy.trim, strategy.reports
    ('models', 0.5, 0.2, [])
    """
    check_stock(stock)
    settings = Settings.from_run_config(run_config)
    if isinstance(stock, OldApiStrategy):
        downlink = settings.downlink.name
        require(downlink in ("auto", "dense"), f"{TABLE}.downlink", downlink, "auto or dense with Flower's old API")
    new_api_only = isinstance(stock, OldApiStrategy) and bool(options.keys() & {*_KEYS, *_METRICS})
    ours_combines = new_api_only or not _is_linear(settings, options)
    if _is_plain(stock, _MEANS) and (getattr(stock, "accept_failures", True) or ours_combines):
        return _replaced(stock, settings, options)
    if _is_plain(stock, _RULES) and ours_combines:
        LOG.warning("The rule that the settings name takes the place of %s's", type(stock).__name__)
        return _replaced(stock, settings, options)
    return _protected(stock, settings, options)


def check_stock(strategy: Any) -> None:
    """Refuse what `configured_strategy` cannot protect."""
    require(isinstance(strategy, Strategy | OldApiStrategy), "strategy", strategy, "an instance of Flower's Strategy")
    for layer in layers_of(strategy):
        name = type(layer).__name__
        if is_instance(layer, "Checkpointed"):
            raise ConfigurationError(f"strategy must be your own, got {name}: write {name}(configured_strategy(...), ...)")
        if isinstance(layer, CompressedStrategy | Decompressed | Facade) or is_instance(
            layer, "DecompressedFit", "OldStrategy"
        ):
            raise ConfigurationError(f"strategy must take dense replies, got {name}, which has the plugin already")
        for beginning, why in _REFUSED.items():
            if any(ancestor.startswith(beginning) for ancestor in _flower_ancestors(layer)):
                raise ConfigurationError(f"strategy must average arrays, got {name}: {why}")


def optimiser_of(stock: Any) -> ServerStep | None:
    """Return a stock strategy's server optimiser, if it has one."""
    name = type(stock).__name__ if _is_plain(stock, _MEANS) else None
    if name == "FedAvgM":
        return Momentum(stock.server_learning_rate, stock.server_momentum)
    adaptive = {"FedAdam": Adam, "FedAdagrad": Adagrad, "FedYogi": Yogi}.get(name or "")
    return adaptive(stock.eta, stock.beta_1, stock.beta_2, stock.tau) if adaptive else None


def _flower_ancestors(strategy: object) -> list[str]:
    return [cls.__name__ for cls in type(strategy).__mro__ if cls.__module__.startswith("flwr.")]


def _is_plain(strategy: object, names: tuple[str, ...]) -> bool:
    """Whether a strategy is one of these of Flower's, with no method replaced on the object."""
    cls = type(strategy)
    patched = any(inspect.isfunction(getattr(cls, name, None)) for name in vars(strategy))
    return cls.__module__.startswith("flwr.") and cls.__name__ in names and not patched


def _is_linear(settings: Settings, options: Mapping[str, Any]) -> bool:
    """Whether the defence only drops and clips updates, so that another rule can combine them."""
    params = settings.strategy.params
    plain = settings.step is None and params.get("rule", "mean") == "mean" and not params.get("radius")
    return plain and settings.strategy.name in ("robust-compressed", "norm-threshold") and not options.keys() & {"root", "step"}


def _sampling_of(strategy: Any) -> dict[str, Any]:
    """Return the sampling options and keys that a strategy has, by their names in the new API."""
    names = _SAMPLING if isinstance(strategy, OldApiStrategy) else {name: name for name in (*_SAMPLING, *_KEYS)}
    return {name: getattr(strategy, own) for name, own in names.items() if hasattr(strategy, own)}


def _protected(strategy: Any, settings: Settings, options: Mapping[str, Any]) -> Protected | ProtectedFit:
    """Run the strategy's own code behind the defence."""
    core, name, old_api = layers_of(strategy)[-1], type(strategy).__name__, isinstance(strategy, OldApiStrategy)
    if own := sorted(options.keys() & {*_SAMPLING, *_KEYS, *_METRICS}):
        if not _is_plain(core, (*_MEANS, *_RULES)) or core is not strategy:
            raise ConfigurationError(f"{own[0]} must be an option of {name} itself, got it in configured_strategy")
        core = strategy = _with_options(core, {key: options[key] for key in own})
    if isinstance(core, FedAvg):
        check_parameters(core)
    sampling = {"min_train_nodes": 1, "min_available_nodes": 1} | _sampling_of(core)
    defence = _fitted(settings, strategy, core).make_strategy(**sampling | dict(options))
    allowed = f"one of this package's with {name}, whose own code runs"
    if not isinstance(defence, CompressedStrategy):
        raise ConfigurationError(f"{TABLE}.strategy must be {allowed}, got {settings.strategy.name!r}")
    trusted = any(site.trusted for site in (defence.history.roster or Roster()).sites.values())
    if is_private(strategy) and (trusted or defence.history.weighted or getattr(defence, "weighting", None) == "examples"):
        LOG.warning("Unequal weights and trusted nodes void the privacy guarantee of %s: leave out roster and weighting", name)
    if old_api:
        from flwr_robustcomp.strategies.old_api.protected_fit import ProtectedFit  # noqa: PLC0415 - for the old API only

        return ProtectedFit(strategy, defence, differences=settings.reply == "update")
    return Protected(strategy, defence, differences=settings.reply == "update")


def _with_options(stock: Any, options: Mapping[str, Any]) -> Any:
    """Return a copy of one of Flower's strategies with other options, which have the new API's names."""
    names = _SAMPLING if isinstance(stock, OldApiStrategy) else {}
    other = copy.copy(stock)
    vars(other).update({names.get(name, name): value for name, value in options.items()})
    vars(other).update({name: median_metrics for name in _METRICS if options.get(name, ...) is None})
    return other


def _fitted(settings: Settings, strategy: Any, core: Any) -> Settings:
    """Return the settings with the defaults that take nothing from the strategy's own guarantee."""
    name, params, ancestors = settings.strategy.name, settings.strategy.params, _flower_ancestors(core)
    defaults: dict[str, Any] = {}
    if is_private(strategy):
        # One client moves the sum of the shortest updates by at most the clipping norm. No other filter has such a bound.
        defaults = {"filters": "norm", "length_screen": 0}
        own = name == "robust-compressed" and any(params.get(key, value) != value for key, value in defaults.items())
        if own or name not in ("robust-compressed", "norm-threshold"):
            LOG.warning("The filters in %s.strategy void the privacy guarantee of %s", TABLE, type(strategy).__name__)
    if any(rule in ancestors for rule in _RULES) and not defaults:
        # These rules count on every honest reply, so none is dropped before them. Clipping coordinates would bias Krum.
        defaults = {"filters": "array-clipping", "length_screen": 0}
        attackers = getattr(core, "num_malicious_nodes", getattr(core, "num_malicious_clients", 0))
        if trim := attackers or (core.beta if getattr(core, "beta", 0) > 0.2 else 0):
            defaults["trim"] = trim
    if name != "robust-compressed" or not _is_linear(settings, {}):
        return settings
    return settings.model_copy(update={"strategy": Component(name=name, **defaults | params)})


def _replaced(stock: Any, settings: Settings, options: Mapping[str, Any]) -> CompressedStrategy | Decompressed | OldStrategy:
    """Return the strategy that the settings name, with the options of a stock strategy."""
    kept, old_api = _sampling_of(stock), isinstance(stock, OldApiStrategy)
    if old_api:
        kept["train_metrics_aggr_fn"] = functools.partial(_old_metrics, stock.fit_metrics_aggregation_fn)
        kept["evaluate_metrics_aggr_fn"] = functools.partial(_old_evaluation, stock.evaluate_metrics_aggregation_fn)
        if not stock.accept_failures:
            LOG.warning("accept_failures = False is not kept: set %s.policy.quorum = 1.0 for the same", TABLE)
    else:
        kept |= {name: getattr(stock, name) for name in _METRICS}
    if optimiser := optimiser_of(stock):
        factory = find_strategy(f"{TABLE}.strategy", settings.strategy.name)
        if isinstance(factory, type) and issubclass(factory, RobustCompressed) and settings.step is None:
            kept["step"] = optimiser
        else:
            LOG.warning("%s takes its own step in place of %s's optimiser", settings.strategy.name, type(stock).__name__)
    strategy = settings.make_strategy(**kept | dict(options))
    if hasattr(stock, "proximal_mu"):
        strategy._train_config = {"proximal_mu" if old_api else "proximal-mu": stock.proximal_mu}
    return strategies.OldStrategy(strategy, **{name: getattr(stock, name) for name in _OLD_OPTIONS}) if old_api else strategy


def _weighted(replies: list[RecordDict], weight_key: str) -> list[tuple[int, dict[str, Any]]]:
    """Return the (examples, metrics) pairs that the old API's aggregation functions take."""
    from flwr_robustcomp.strategies.old_api.replies import OTHER_METRICS  # noqa: PLC0415 - for the old API only

    metrics: list[dict[str, Any]] = [{**reply.get(OTHER_METRICS, {}), **reply["metrics"]} for reply in replies]
    return [(values.pop(weight_key), values) for values in metrics]


def _old_metrics(aggregate: Any, replies: list[RecordDict], weight_key: str) -> MetricRecord:
    return numbers_of(aggregate(_weighted(replies, weight_key)) if aggregate else {})


def _old_evaluation(aggregate: Any, replies: list[RecordDict], weight_key: str) -> MetricRecord:
    pairs, metrics = _weighted(replies, weight_key), _old_metrics(aggregate, replies, weight_key)
    metrics["loss"] = sum(examples * values["loss"] for examples, values in pairs) / sum(examples for examples, _ in pairs)
    return metrics
