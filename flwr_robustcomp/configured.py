"""`configured_strategy`: add compression and the Byzantine defence to an app's existing strategy."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, overload

from flwr.app import MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg, Strategy

from flwr_robustcomp import strategies
from flwr_robustcomp.component import Component
from flwr_robustcomp.construction import copied
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.settings import TABLE, Settings
from flwr_robustcomp.strategies import CompressedStrategy, Decompressed, RobustCompressed
from flwr_robustcomp.strategies.flower.builtin import (
    KEYS,
    RULES,
    SAMPLING,
    check_hostable,
    check_parameters,
    flower_ancestors,
    has_rule,
    is_optimiser,
    is_user_code,
    layers_of,
    sampling_of,
)
from flwr_robustcomp.strategies.flower.private import check_wrapped, is_private
from flwr_robustcomp.strategies.flower.private_settings import PRIVATE_DEFAULTS
from flwr_robustcomp.strategies.protected import Protected
from flwr_robustcomp.strategies.registry import OURS, find_strategy
from flwr_robustcomp.strategies.replies.metrics import median_metrics
from flwr_robustcomp.strategies.server_step import Adagrad, Adam, Momentum, ServerStep, Yogi
from flwr_robustcomp.wire.flower import LOG, OldApiStrategy
from flwr_robustcomp.wire.protocol.old_api_records import numbers_of

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.old_api.strategy import OldStrategy

__all__ = ["check_stock", "configured_strategy", "is_stock_rule", "optimiser_of"]

_MEANS = ("FedAvg", "FedProx", "FedAvgM", "FedAdam", "FedYogi", "FedAdagrad")
"""Flower's strategies, in both APIs, that average the replies."""

_METRICS = ("train_metrics_aggr_fn", "evaluate_metrics_aggr_fn")
_OLD_OPTIONS = ("initial_parameters", "evaluate_fn", "on_fit_config_fn", "on_evaluate_config_fn")


@overload
def configured_strategy(
    stock: Strategy, run_config: Mapping[str, Any], **options: Any
) -> CompressedStrategy | Decompressed | Protected: ...
@overload
def configured_strategy(stock: OldApiStrategy, run_config: Mapping[str, Any], **options: Any) -> OldStrategy: ...
def configured_strategy(stock: Any, run_config: Mapping[str, Any], **options: Any) -> Strategy | OldApiStrategy:
    """Return your strategy with the compression and the Byzantine defence that the run config specifies.

    The strategy keeps its sampling, callbacks, metrics, optimiser and overridden methods. If it reads the replies' arrays, it
    gets them decompressed, after the defence. docs/reference/integration.md covers robust rules and differential privacy.

    Parameters
    ----------
    stock : Strategy
        Any averaging strategy of either API: one of Flower's, a subclass, or a wrapper with a ``strategy`` attribute.
    run_config : mapping
        The run config, with the table that `configured_mod` reads on the clients.
    **options
        As for `Settings.make_strategy`, such as ``trim``, ``strict``, ``root``, ``roster``, ``stages`` and ``on_round``.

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
    if options.get("root") is None:
        options.pop("root", None)
    settings = Settings.from_run_config(run_config)
    if isinstance(stock, OldApiStrategy):
        downlink = settings.downlink.name
        require(downlink in ("auto", "dense"), f"{TABLE}.downlink", downlink, "auto or dense with Flower's old API")
        initial = settings.downlink.params.get("initial_arrays")
        require(not initial, f"{TABLE}.downlink.initial_arrays", initial, "false with Flower's old API")
    new_api_only = isinstance(stock, OldApiStrategy) and bool(options.keys() & {*KEYS, *_METRICS})
    if _is_plain(stock, (*_MEANS, *RULES)) and (new_api_only or settings.strategy.name not in OURS):
        strategy: Any = _build_replacement(stock, settings, options)
    else:
        strategy = _wrap_in_defence(stock, settings, options)
    getattr(strategy, "defence", strategy).history.run_config = dict(run_config)
    return strategy  # type: ignore[no-any-return]


def check_stock(strategy: Any) -> None:
    """Raise `ConfigurationError` unless `configured_strategy` can wrap this strategy."""
    require(isinstance(strategy, Strategy | OldApiStrategy), "strategy", strategy, "an instance of Flower's Strategy")
    check_hostable(strategy, "configured_strategy")


def optimiser_of(stock: Any) -> ServerStep | None:
    """Return this package's equivalent of the optimiser in an unmodified FedAvgM, FedAdam, FedAdagrad or FedYogi; else None."""
    if not _is_plain(stock, _MEANS):
        return None
    name = flower_ancestors(stock)[0]
    if name == "FedAvgM":
        return Momentum(stock.server_learning_rate, stock.server_momentum)
    adaptive = {"FedAdam": Adam, "FedAdagrad": Adagrad, "FedYogi": Yogi}.get(name)
    if adaptive is None:
        return None
    return adaptive(stock.eta, stock.beta_1, stock.beta_2, stock.tau)


def is_stock_rule(strategy: object) -> bool:
    """Whether a strategy is one of Flower's robust rules, such as Krum, with no methods added or overridden."""
    return _is_plain(strategy, RULES)


def _is_plain(strategy: object, names: tuple[str, ...]) -> bool:
    """Whether a strategy is one of the named Flower strategies, with no methods added, overridden or patched."""
    user_classes = [vars(cls) for cls in type(strategy).__mro__[:-1] if is_user_code(cls)]
    defines = any(inspect.isroutine(value) for members in user_classes for name, value in members.items() if name != "__init__")
    patched = any(inspect.isfunction(getattr(type(strategy), name, None)) for name in vars(strategy))
    return flower_ancestors(strategy)[0] in names and not defines and not patched


def _is_linear(settings: Settings, options: Mapping[str, Any]) -> bool:
    """Whether the configured defence only drops and clips updates, so that a rule such as Krum can aggregate the rest."""
    params = settings.strategy.params
    plain = settings.step is None and params.get("rule", "mean") == "mean" and not params.get("radius")
    return plain and settings.strategy.name in ("robust-compressed", "norm-threshold") and not options.keys() & {"root", "step"}


def _wrap_in_defence(strategy: Any, settings: Settings, options: Mapping[str, Any]) -> Protected | OldStrategy:
    """Wrap the app's strategy so that it aggregates the updates after the configured defence has filtered and clipped them."""
    core = layers_of(strategy)[-1]
    name = type(strategy).__name__
    old_api = isinstance(strategy, OldApiStrategy)
    overrides = sorted(options.keys() & {*SAMPLING, *KEYS, *_METRICS})
    if overrides:
        if not _is_plain(strategy, (*_MEANS, *RULES)):
            raise ConfigurationError(f"{overrides[0]} must be an option of {name} itself, got it in configured_strategy")
        core = strategy = _with_options(core, {key: options[key] for key in overrides})
    if isinstance(core, FedAvg):
        check_parameters(core)
    if is_private(strategy) and "root" in options:  # or the defence would say that no filter uses it
        raise ConfigurationError(f"root must be left out with {name}, whose privacy guarantee it would void, got a function")
    replaced = _settings_override(strategy, settings, options)
    sampling = {"min_train_nodes": 1, "min_available_nodes": 1} | sampling_of(core)
    defence_settings = settings
    if not replaced:
        defence_settings = _with_fitting_defaults(settings, strategy, core, options)
    defence = _build_strategy(defence_settings, sampling, options)
    if not isinstance(defence, CompressedStrategy):
        allowed = f"one of this package's with {name}, whose own code runs"
        raise ConfigurationError(f"{TABLE}.strategy must be {allowed}, got {settings.strategy.name!r}")
    protected: Any
    if old_api:
        from flwr_robustcomp.strategies.old_api.protected_fit import ProtectedFit  # noqa: PLC0415 - for the old API only

        protected = ProtectedFit(strategy, defence, differences=settings.reply == "update")
    else:
        protected = Protected(strategy, defence, differences=settings.reply == "update")
    check_wrapped(defence)
    protected._adapter.replaced = replaced
    protected._adapter.assumes_weights = "reply" not in settings.model_fields_set
    vars(protected)["_params"] = settings.strategy.params
    return protected  # type: ignore[no-any-return]


def _build_strategy(
    settings: Settings, inherited: Mapping[str, Any], options: Mapping[str, Any]
) -> CompressedStrategy | Decompressed:
    """Build the run config's strategy, with the options ``inherited`` from the app's, unless ``options`` overrides them.

    An inherited fraction of zero is set afterwards, because Flower's constructor would warn of it a second time.
    """
    zeros = [name for name in ("fraction_train", "fraction_evaluate") if inherited.get(name) == 0 and name not in options]
    non_zero = {name: value for name, value in inherited.items() if name not in zeros}
    strategy = settings.make_strategy(**{**non_zero, **options})
    for name in zeros:
        setattr(strategy, name, 0.0)
        setattr(strategy, f"min_{name.removeprefix('fraction_')}_nodes", 0)
    return strategy


def _settings_override(stock: Any, settings: Settings, options: Mapping[str, Any]) -> bool:
    """Whether the run config overrides the aggregation rule or optimiser of the app's strategy ``stock``; warns if so."""
    if is_stock_rule(stock) and not _is_linear(settings, options):
        if "root" not in options:
            source = "The rule that the settings name"
        else:
            source = "The rule of the root"
        LOG.warning("%s takes the place of %s's", source, type(stock).__name__)
        return True
    if not (_is_plain(stock, _MEANS) and is_optimiser(stock)):
        return False
    with settings._isolated(settings.strategy):
        factory = find_strategy(f"{TABLE}.strategy", settings.strategy.name)
    takes_optimiser = isinstance(factory, type) and issubclass(factory, RobustCompressed)
    if takes_optimiser and settings.step is None and "step" not in options:
        return False
    LOG.warning("%s takes its own step in place of %s's optimiser", settings.strategy.name, type(stock).__name__)
    return True


def _with_options(stock: Any, options: Mapping[str, Any]) -> Any:
    """Copy a Flower strategy and set ``options`` as its attributes; an old-API strategy gets them under their old names."""
    other = copied(stock)
    for name, value in options.items():
        if name in _METRICS and value is None:
            vars(other)[name] = median_metrics
        elif isinstance(stock, OldApiStrategy):
            vars(other)[SAMPLING.get(name, name)] = value
        else:
            vars(other)[name] = value
    return other


def _with_fitting_defaults(settings: Settings, strategy: Any, core: Any, options: Mapping[str, Any]) -> Settings:
    """Add defaults to the defence settings, so that the app's ``strategy`` keeps its privacy guarantee or its robust rule.

    Returns the new settings. ``core`` is ``strategy`` without its wrappers.
    """
    if settings.strategy.name != "robust-compressed":
        return settings
    defaults: dict[str, Any] = {}
    if is_private(strategy):
        defaults = dict(PRIVATE_DEFAULTS)
    elif has_rule(core) and _is_linear(settings, {}) and "root" not in options:
        # These rules count on every honest reply, so none is dropped before them. Clipping coordinates would bias Krum.
        defaults = {"filters": "array-clipping", "length_screen": 0}
        attackers = getattr(core, "num_malicious_nodes", getattr(core, "num_malicious_clients", 0))
        if attackers:
            defaults["trim"] = attackers
        elif getattr(core, "beta", 0) > 0.2:  # FedTrimmedAvg expects more attackers than the default does
            defaults["trim"] = core.beta
    if "trim" in options:
        defaults.pop("trim", None)
    params = defaults | settings.strategy.params
    return settings.model_copy(update={"strategy": Component(name=settings.strategy.name, **params)})


def _build_replacement(
    stock: Any, settings: Settings, options: Mapping[str, Any]
) -> CompressedStrategy | Decompressed | OldStrategy:
    """Build the run config's strategy to replace the app's strategy ``stock``, keeping its sampling, metrics and optimiser."""
    kept = sampling_of(stock)
    old_api = isinstance(stock, OldApiStrategy)
    if is_stock_rule(stock):
        LOG.warning("The rule that the settings name takes the place of %s's", type(stock).__name__)
    if old_api:
        kept["train_metrics_aggr_fn"] = functools.partial(_old_metrics, stock.fit_metrics_aggregation_fn)
        kept["evaluate_metrics_aggr_fn"] = functools.partial(_old_evaluation, stock.evaluate_metrics_aggregation_fn)
        if not stock.accept_failures:
            LOG.warning(
                "accept_failures = False is not kept: set %s.policy.quorum = 1.0 if one failure should skip a round", TABLE
            )
    else:
        kept |= {name: getattr(stock, name) for name in _METRICS}
    optimiser = optimiser_of(stock)
    if optimiser and not _settings_override(stock, settings, options):
        kept["step"] = optimiser
    strategy = _build_strategy(settings, kept, options)
    if hasattr(stock, "proximal_mu"):
        strategy._train_config = {"proximal_mu" if old_api else "proximal-mu": stock.proximal_mu}
    if old_api:
        return strategies.OldStrategy(strategy, **{name: getattr(stock, name) for name in _OLD_OPTIONS})
    return strategy


def _examples_and_metrics(replies: list[RecordDict], weight_key: str) -> list[tuple[int, dict[str, Any]]]:
    """Return the (examples, metrics) pairs that the old API's aggregation functions take."""
    from flwr_robustcomp.strategies.old_api.replies import OTHER_METRICS  # noqa: PLC0415 - for the old API only

    metrics: list[dict[str, Any]] = [{**reply.get(OTHER_METRICS, {}), **reply["metrics"]} for reply in replies]
    return [(values.pop(weight_key), values) for values in metrics]


def _old_metrics(aggregate: Any, replies: list[RecordDict], weight_key: str) -> MetricRecord:
    if not aggregate:
        return MetricRecord()
    return numbers_of(aggregate(_examples_and_metrics(replies, weight_key)))


def _old_evaluation(aggregate: Any, replies: list[RecordDict], weight_key: str) -> MetricRecord:
    pairs = _examples_and_metrics(replies, weight_key)
    metrics = _old_metrics(aggregate, replies, weight_key)
    metrics["loss"] = sum(examples * values["loss"] for examples, values in pairs) / sum(examples for examples, _ in pairs)
    return metrics
