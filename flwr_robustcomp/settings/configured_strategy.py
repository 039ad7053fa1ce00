"""`configured_strategy`: add compression and the Byzantine defence to an app's existing strategy."""

from __future__ import annotations

import copy
import functools
import inspect
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, overload

from flwr.app import MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg, Strategy

from flwr_robustcomp import strategies
from flwr_robustcomp.component import Component
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.flower import LOG, OldApiStrategy
from flwr_robustcomp.protocol.old_api_records import numbers_of
from flwr_robustcomp.roster import Roster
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
from flwr_robustcomp.strategies.flower.private import is_clipped, is_private
from flwr_robustcomp.strategies.protected import Protected
from flwr_robustcomp.strategies.registry import OURS, find_strategy
from flwr_robustcomp.strategies.replies.metrics import median_metrics
from flwr_robustcomp.strategies.server_step import Adagrad, Adam, Momentum, ServerStep, Yogi

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.old_api.strategy import OldStrategy

__all__ = ["check_stock", "configured_strategy", "is_stock_rule", "optimiser_of"]

_Adagrad, _Yogi = Adagrad, Yogi  # pickles of earlier releases have these names

_MEANS = ("FedAvg", "FedProx", "FedAvgM", "FedAdam", "FedYogi", "FedAdagrad")
"""Flower's strategies, in both APIs, that average the replies."""

_METRICS = ("train_metrics_aggr_fn", "evaluate_metrics_aggr_fn")
_OLD_OPTIONS = ("initial_parameters", "evaluate_fn", "on_fit_config_fn", "on_evaluate_config_fn")

_PRIVATE = {"filters": "norm", "length_screen": 0}
"""Defence defaults under differential privacy: filter by norm only, since other filters could amplify one client's effect."""

_PRIVATE_ALWAYS = ("trim", "seed", "radius", "norm", "norm_order", "roster", "step_size")
_PRIVATE_WITH = {"filters": ("norm", ""), "length_screen": (0,), "rule": ("mean",), "weighting": ("equal",)}
"""The values of each strategy setting that preserve the differential privacy guarantee.

The settings in `_PRIVATE_ALWAYS` may have any value; the roster and the step size are checked separately.
"""


@overload
def configured_strategy(
    stock: Strategy, run_config: Mapping[str, Any], **options: Any
) -> CompressedStrategy | Decompressed | Protected: ...
@overload
def configured_strategy(stock: OldApiStrategy, run_config: Mapping[str, Any], **options: Any) -> OldStrategy: ...
def configured_strategy(stock: Any, run_config: Mapping[str, Any], **options: Any) -> Strategy | OldApiStrategy:
    """Return your strategy with the compression and the Byzantine defence that the run config specifies.

    The strategy keeps its sampling, callbacks, metrics, optimiser and overridden methods. If it reads the replies' arrays, it
    gets them decompressed, after the defence. docs/integration.md covers robust rules and differential privacy.

    Parameters
    ----------
    stock : Strategy
        Any averaging strategy of either API: one of Flower's, a subclass, or a wrapper with a ``strategy`` attribute.
    run_config : mapping
        The run config, with the table that `configured_mod` reads on the clients.
    **options
        As for `Settings.make_strategy`, such as ``root``, ``roster`` and ``on_round``.

    Notes
    -----
    If your metrics function raises, or returns NaN because of a minority of the replies, it runs again without the replies that
    differ from the majority. If it still raises, the medians of the metrics are used.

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
    options = {name: value for name, value in options.items() if name != "root" or value is not None}
    settings = Settings.from_run_config(run_config)
    if isinstance(stock, OldApiStrategy):
        downlink = settings.downlink.name
        require(downlink in ("auto", "dense"), f"{TABLE}.downlink", downlink, "auto or dense with Flower's old API")
        require(not settings.make_arrivals().asynchronous, f"{TABLE}.arrivals.asynchronous", True, "false with the old API")
    new_api_only = isinstance(stock, OldApiStrategy) and bool(options.keys() & {*KEYS, *_METRICS})
    if _is_plain(stock, (*_MEANS, *RULES)) and (new_api_only or settings.strategy.name not in OURS):
        return _replaced(stock, settings, options)
    return _protected(stock, settings, options)


def check_stock(strategy: Any) -> None:
    """Raise `ConfigurationError` unless `configured_strategy` can wrap this strategy."""
    require(isinstance(strategy, Strategy | OldApiStrategy), "strategy", strategy, "an instance of Flower's Strategy")
    check_hostable(strategy, "configured_strategy")


def optimiser_of(stock: Any) -> ServerStep | None:
    """Return this package's equivalent of the optimiser in an unmodified FedAvgM, FedAdam, FedAdagrad or FedYogi; else None."""
    name = flower_ancestors(stock)[0] if _is_plain(stock, _MEANS) else None
    if name == "FedAvgM":
        return Momentum(stock.server_learning_rate, stock.server_momentum)
    adaptive = {"FedAdam": Adam, "FedAdagrad": Adagrad, "FedYogi": Yogi}.get(name or "")
    return adaptive(stock.eta, stock.beta_1, stock.beta_2, stock.tau) if adaptive else None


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


def _protected(strategy: Any, settings: Settings, options: Mapping[str, Any]) -> Protected | OldStrategy:
    """Wrap the app's strategy so that it aggregates the updates after the configured defence has filtered and clipped them."""
    core, name, old_api = layers_of(strategy)[-1], type(strategy).__name__, isinstance(strategy, OldApiStrategy)
    if overrides := sorted(options.keys() & {*SAMPLING, *KEYS, *_METRICS}):
        if not _is_plain(strategy, (*_MEANS, *RULES)):
            raise ConfigurationError(f"{overrides[0]} must be an option of {name} itself, got it in configured_strategy")
        core = strategy = _with_options(core, {key: options[key] for key in overrides})
    if isinstance(core, FedAvg):
        check_parameters(core)
    if is_private(strategy) and "root" in options and "filters" not in settings.strategy.params:
        raise ConfigurationError(f"root must be left out with {name}, whose privacy guarantee it would void, got a function")
    replaced = _yields(strategy, settings, options)
    sampling = {"min_train_nodes": 1, "min_available_nodes": 1} | sampling_of(core)
    defence = _built(settings if replaced else _fitted(settings, strategy, core, options), sampling, options)
    if not isinstance(defence, CompressedStrategy):
        allowed = f"one of this package's with {name}, whose own code runs"
        raise ConfigurationError(f"{TABLE}.strategy must be {allowed}, got {settings.strategy.name!r}")
    if is_private(strategy) and (voiding := _voiding_privacy(strategy, settings, options, defence)):
        LOG.warning("These settings void the privacy guarantee of %s: %s", name, ", ".join(voiding))
    protected: Any
    if old_api:
        from flwr_robustcomp.strategies.old_api.protected_fit import ProtectedFit  # noqa: PLC0415 - for the old API only

        protected = ProtectedFit(strategy, defence, differences=settings.reply == "update")
    else:
        protected = Protected(strategy, defence, differences=settings.reply == "update")
    protected._host.replaced, vars(protected)["_params"] = replaced, settings.strategy.params
    return protected  # type: ignore[no-any-return]


def _built(settings: Settings, inherited: Mapping[str, Any], options: Mapping[str, Any]) -> CompressedStrategy | Decompressed:
    """Build the run config's strategy, with the options ``inherited`` from the app's, unless ``options`` overrides them.

    An inherited fraction of zero is set afterwards, because Flower's constructor would warn of it a second time.
    """
    zeros = [name for name in ("fraction_train", "fraction_evaluate") if inherited.get(name) == 0 and name not in options]
    strategy = settings.make_strategy(**{name: value for name, value in inherited.items() if name not in zeros} | dict(options))
    for name in zeros:
        setattr(strategy, name, 0.0)
        setattr(strategy, f"min_{name.removeprefix('fraction_')}_nodes", 0)
    return strategy


def _yields(stock: Any, settings: Settings, options: Mapping[str, Any]) -> bool:
    """Whether the run config overrides the aggregation rule or optimiser of the app's strategy ``stock``; warns if so."""
    if is_stock_rule(stock) and not _is_linear(settings, options):
        source = "The rule that the settings name" if "root" not in options else "The rule of the trusted root"
        LOG.warning("%s takes the place of %s's", source, type(stock).__name__)
        return True
    if not (_is_plain(stock, _MEANS) and is_optimiser(stock)):
        return False
    factory = find_strategy(f"{TABLE}.strategy", settings.strategy.name)
    if isinstance(factory, type) and issubclass(factory, RobustCompressed) and settings.step is None and "step" not in options:
        return False
    LOG.warning("%s takes its own step in place of %s's optimiser", settings.strategy.name, type(stock).__name__)
    return True


def _voiding_privacy(strategy: Any, settings: Settings, options: Mapping[str, Any], defence: CompressedStrategy) -> list[str]:
    """Return the names of the settings that let one client move the mean beyond the sensitivity that the DP noise assumes."""
    params, step = settings.strategy.params, settings.step
    voiding = [
        name for name, value in params.items() if name not in _PRIVATE_ALWAYS and value not in _PRIVATE_WITH.get(name, ())
    ]
    voiding += [] if settings.strategy.name in ("robust-compressed", "norm-threshold") else ["name"]
    sites = (defence.history.roster or Roster()).sites.values()
    voiding += ["roster"] if any(site.trusted or site.examples for site in sites) else []
    voiding += ["weighting"] if options.get("weighting", "equal") != "equal" else []
    voiding = [f"{TABLE}.strategy.{name}" for name in voiding] + sorted(options.keys() & {"root", "step"})
    voiding += [f"{TABLE}.step"] if step is not None and step.name != "plain" else []
    if (params if step is None else step.params).get("step_size", 1) > 1 and not is_clipped(strategy):
        voiding.append(f"{TABLE}.{'strategy' if step is None else 'step'}.step_size")
    return voiding + ([f"{TABLE}.policy.rejected_spend_trim"] if defence.policy.rejected_spend_trim else [])


def _with_options(stock: Any, options: Mapping[str, Any]) -> Any:
    """Copy a Flower strategy and set ``options`` as its attributes; an old-API strategy gets them under their old names."""
    names = SAMPLING if isinstance(stock, OldApiStrategy) else {}
    other = copy.copy(stock)
    vars(other).update({names.get(name, name): value for name, value in options.items()})
    vars(other).update({name: median_metrics for name in _METRICS if options.get(name, ...) is None})
    return other


def _fitted(settings: Settings, strategy: Any, core: Any, options: Mapping[str, Any]) -> Settings:
    """Add defaults to the defence settings, so that the app's ``strategy`` keeps its privacy guarantee or its robust rule.

    Returns the new settings. ``core`` is ``strategy`` without its wrappers.
    """
    name, params, defaults = settings.strategy.name, settings.strategy.params, dict[str, Any]()
    if is_private(strategy):
        defaults = _PRIVATE
    elif has_rule(core) and _is_linear(settings, {}) and "root" not in options:
        # These rules count on every honest reply, so none is dropped before them. Clipping coordinates would bias Krum.
        defaults = {"filters": "array-clipping", "length_screen": 0}
        attackers = getattr(core, "num_malicious_nodes", getattr(core, "num_malicious_clients", 0))
        if trim := attackers or (core.beta if getattr(core, "beta", 0) > 0.2 else 0):
            defaults["trim"] = trim
    if name != "robust-compressed":
        return settings
    return settings.model_copy(update={"strategy": Component(name=name, **defaults | params)})


def _replaced(stock: Any, settings: Settings, options: Mapping[str, Any]) -> CompressedStrategy | Decompressed | OldStrategy:
    """Build the run config's strategy to replace the app's strategy ``stock``, keeping its sampling, metrics and optimiser."""
    kept, old_api = sampling_of(stock), isinstance(stock, OldApiStrategy)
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
    if (optimiser := optimiser_of(stock)) and not _yields(stock, settings, options):
        kept["step"] = optimiser
    strategy = _built(settings, kept, options)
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
