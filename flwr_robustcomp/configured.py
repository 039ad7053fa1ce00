"""`configured_strategy`: add compression and the Byzantine defence to an app's existing strategy."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, overload

from flwr.serverapp.strategy import FedAvg, Strategy

from flwr_robustcomp import strategies
from flwr_robustcomp.component import Component
from flwr_robustcomp.construction import copied
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.settings import TABLE, Settings
from flwr_robustcomp.strategies import CompressedStrategy, RobustCompressed
from flwr_robustcomp.strategies.flower.builtin import (
    KEYS,
    MEANS,
    RULES,
    SAMPLING,
    check_hostable,
    check_parameters,
    has_rule,
    is_optimiser,
    is_plain,
    layers_of,
    sampling_of,
)
from flwr_robustcomp.strategies.flower.private import PRIVATE_DEFAULTS, is_private
from flwr_robustcomp.strategies.hosting import StrategyAdapter
from flwr_robustcomp.strategies.protected import Protected
from flwr_robustcomp.strategies.registry import find_strategy
from flwr_robustcomp.strategies.replies.metrics import median_metrics
from flwr_robustcomp.wire.flower import LOG, OldApiStrategy

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.old_api.strategy import OldStrategy


_METRICS = ("train_metrics_aggr_fn", "evaluate_metrics_aggr_fn")
_OLD_OPTIONS = ("initial_parameters", "evaluate_fn", "on_fit_config_fn", "on_evaluate_config_fn")


@overload
def configured_strategy(stock: Strategy, run_config: Mapping[str, Any], **options: Any) -> Protected: ...
@overload
def configured_strategy(stock: OldApiStrategy, run_config: Mapping[str, Any], **options: Any) -> OldStrategy: ...
def configured_strategy(stock: Any, run_config: Mapping[str, Any], **options: Any) -> Protected | OldStrategy:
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
    if isinstance(stock, OldApiStrategy) and (new_only := sorted(options.keys() & {*KEYS, *_METRICS})):
        raise ConfigurationError(
            f"{new_only[0]} must be left out with Flower's old API: give {type(stock).__name__} its own options"
        )
    is_replaced = _settings_override(stock, settings, options)
    if is_plain(stock) and not _names_a_defence(settings):
        wrapped = _wrap_named(stock, settings, options)
    else:
        wrapped = _wrap(stock, settings, options, is_replaced=is_replaced)
    wrapped.defence.history.run_config = dict(run_config)
    return wrapped


def check_stock(strategy: Any) -> None:
    """Raise `ConfigurationError` unless `configured_strategy` can wrap this strategy."""
    require(isinstance(strategy, Strategy | OldApiStrategy), "strategy", strategy, "an instance of Flower's Strategy")
    check_hostable(strategy, "configured_strategy")


def _is_linear(settings: Settings, options: Mapping[str, Any]) -> bool:
    """Whether the configured defence only drops and clips updates, so that a rule such as Krum can aggregate the rest."""
    params = settings.strategy.params
    plain = settings.step is None and params.get("rule", "mean") == "mean" and not params.get("radius")
    return plain and settings.strategy.name in ("robust-compressed", "norm-threshold") and not options.keys() & {"root", "step"}


def _strategy_class(settings: Settings) -> Any:
    """Return the class of the strategy that the run config names."""
    with settings._isolated(settings.strategy):
        return find_strategy(f"{TABLE}.strategy", settings.strategy.name)


def _names_a_defence(settings: Settings, kind: type = CompressedStrategy) -> bool:
    """Whether the run config names a strategy on packed updates, of this ``kind``, and not one of Flower's."""
    cls = _strategy_class(settings)
    return isinstance(cls, type) and issubclass(cls, kind)


def _wrap(strategy: Any, settings: Settings, options: Mapping[str, Any], *, is_replaced: bool) -> Protected | OldStrategy:
    """Wrap the app's strategy so that it aggregates the updates after the configured defence has filtered and clipped them."""
    core = layers_of(strategy)[-1]
    name = type(strategy).__name__
    if not _names_a_defence(settings):
        allowed = f"one of this package's with {name}, whose own code runs"
        raise ConfigurationError(f"{TABLE}.strategy must be {allowed}, got {settings.strategy.name!r}")
    overrides = sorted(options.keys() & {*SAMPLING, *KEYS, *_METRICS})
    if overrides:
        if not is_plain(strategy):
            raise ConfigurationError(f"{overrides[0]} must be an option of {name} itself, got it in configured_strategy")
        core = strategy = _with_options(core, {key: options[key] for key in overrides})
    if isinstance(core, FedAvg):
        check_parameters(core)
    if is_private(strategy) and "root" in options:  # or the defence would say that no filter uses it
        raise ConfigurationError(f"root must be left out with {name}, whose privacy guarantee it would void, got a function")

    sampling = {"min_train_nodes": 1, "min_available_nodes": 1} | sampling_of(core)
    fitted = settings if is_replaced else _with_fitting_defaults(settings, strategy, core, options)
    defence = _build_strategy(fitted, sampling, options)
    replies: dict[str, Any] = {
        "differences": settings.reply == "update",
        "assumes_weights": "reply" not in settings.model_fields_set,
        "replaced": is_replaced,
    }
    if not isinstance(strategy, OldApiStrategy):
        return Protected(StrategyAdapter(strategy, defence.ledger, **replies), defence)
    from flwr_robustcomp.strategies.old_api.adapter import OldAdapter  # noqa: PLC0415 - for the old API only

    return strategies.OldStrategy.around(OldAdapter(strategy, defence.ledger, **replies), defence)


def _wrap_named(stock: Any, settings: Settings, options: Mapping[str, Any]) -> Protected | OldStrategy:
    """Wrap the Flower strategy that the run config names, with the sampling, metrics and configs of the app's ``stock``."""
    is_old = isinstance(stock, OldApiStrategy)
    if is_old:
        from flwr_robustcomp.strategies.old_api.adapter import metrics_functions_of  # noqa: PLC0415 - as above

        metrics = metrics_functions_of(stock)
    else:
        metrics = {name: getattr(stock, name) for name in _METRICS}
    named: Protected = _build_strategy(settings, sampling_of(stock) | metrics, options)
    if hasattr(stock, "proximal_mu"):
        named.defence._train_config = {"proximal_mu" if is_old else "proximal-mu": stock.proximal_mu}
    if not is_old:
        return named
    if not stock.accept_failures:
        LOG.warning("accept_failures = False is not kept: set %s.policy.quorum = 1.0 if one failure should skip a round", TABLE)
    return strategies.OldStrategy(named, **{name: getattr(stock, name) for name in _OLD_OPTIONS})


def _build_strategy(settings: Settings, inherited: Mapping[str, Any], options: Mapping[str, Any]) -> Any:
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
    if is_plain(stock, RULES) and not _is_linear(settings, options):
        if "root" not in options:
            source = "The rule that the settings name"
        else:
            source = "The rule of the root"
        LOG.warning("%s takes the place of %s's", source, type(stock).__name__)
        return True
    if not (is_plain(stock, MEANS) and is_optimiser(stock)):
        return False
    if _names_a_defence(settings, RobustCompressed) and settings.step is None and "step" not in options:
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
