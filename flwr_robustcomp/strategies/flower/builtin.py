"""Introspection and validation of Flower's built-in strategies, and its rules for a share of attackers."""

from __future__ import annotations

import inspect
import itertools
import math
import site
import sys
import sysconfig
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, TypeVar, cast

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord
from flwr.serverapp.strategy import (
    Bulyan,
    FedAdagrad,
    FedAdam,
    FedAvg,
    FedAvgM,
    FedMedian,
    FedProx,
    FedTrimmedAvg,
    FedYogi,
    Krum,
    MultiKrum,
    QFedAvg,
    Strategy,
)

from flwr_robustcomp._internal.lazy import is_instance
from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.wire.flower import OldApiStrategy

if TYPE_CHECKING:
    from torch import Tensor


Layer = TypeVar("Layer", Strategy, OldApiStrategy)

FLOWER_STRATEGIES: dict[str, type[FedAvg]] = {
    "bulyan": Bulyan,
    "fed-adagrad": FedAdagrad,
    "fed-adam": FedAdam,
    "fed-avg": FedAvg,
    "fed-avg-m": FedAvgM,
    "fed-median": FedMedian,
    "fed-prox": FedProx,
    "fed-trimmed-avg": FedTrimmedAvg,
    "fed-yogi": FedYogi,
    "krum": Krum,
    "multi-krum": MultiKrum,
    "q-fed-avg": QFedAvg,
}
"""Flower's strategies by their name in a run config.

Averages are weighted by reported example counts; Krum, MultiKrum's selection, the median and the trimmed mean are not.
"""

MEANS = ("FedAvg", "FedProx", "FedAvgM", "FedAdam", "FedYogi", "FedAdagrad")
"""Flower's strategies, in both APIs, that average the replies."""

RULES = ("FedMedian", "FedTrimmedAvg", "Krum", "MultiKrum", "Bulyan")
"""Flower's strategies, in both APIs, that have a robust aggregation rule."""

NEED_CLIENTS: dict[str, str] = {"fed-prox": "proximal_mu", "q-fed-avg": "client_learning_rate"}
"""Strategies that need support in the client's training function, each with its required parameter."""

SAMPLING = {
    "fraction_train": "fraction_fit",
    "fraction_evaluate": "fraction_evaluate",
    "min_train_nodes": "min_fit_clients",
    "min_evaluate_nodes": "min_evaluate_clients",
    "min_available_nodes": "min_available_clients",
}
"""FedAvg's sampling options, mapped to their names in the old API."""

KEYS = ("weighted_by_key", "arrayrecord_key", "configrecord_key")

TREE_NAMES = ("fed-xgb-bagging", "fed-xgb-cyclic")
TREES_REFUSED = "it passes on trees as bytes, which have no update that could be compressed"

_REFUSED = {"FedXgb": TREES_REFUSED, "FedAvgAndroid": "it sends arrays without their shapes, to clients that run no mods"}
"""Unsupported Flower strategies: the reason for refusal, by class name prefix."""

_CARRIED: dict[type[Strategy], tuple[str, ...]] = {
    FedAdagrad: ("m_t", "v_t"),
    FedAdam: ("m_t", "v_t"),
    FedAvgM: ("current_arrays", "momentum_vector"),
    FedYogi: ("m_t", "v_t"),
}
"""The attributes in which Flower's server optimisers keep state between rounds."""

_RANGES: tuple[tuple[type[FedAvg], str, float, float, bool], ...] = (
    (FedProx, "proximal_mu", 0, math.inf, False),
    (QFedAvg, "client_learning_rate", 0, math.inf, True),
    (QFedAvg, "q", 0, math.inf, False),
    (FedAvgM, "server_learning_rate", 0, math.inf, True),
    (FedAvgM, "server_momentum", 0, 1, False),
    (FedTrimmedAvg, "beta", 0, 0.5, False),  # which Flower checks itself from 1.37 on
    *((kind, name, 0, math.inf, True) for kind in (FedAdagrad, FedAdam, FedYogi) for name in ("eta", "tau")),
    *((kind, name, 0, 1, False) for kind in (FedAdam, FedYogi) for name in ("beta_1", "beta_2")),
)
"""Valid parameter ranges: (strategy class, parameter, lower bound, exclusive upper bound, lower bound is exclusive)."""


def carried_by(strategy: Strategy) -> tuple[str, ...]:
    """Return the names of a strategy's optimiser state attributes; empty unless it derives from a Flower optimiser."""
    return next((_CARRIED[base] for base in type(strategy).__mro__ if base in _CARRIED), ())


def is_finite_state(strategy: Strategy, model: Mapping[str, Tensor] | None = None) -> bool:
    """Whether a Flower optimiser's state is finite. An array also passes if it is non-finite exactly where ``model`` is."""
    model = model or {}
    for name in carried_by(strategy):
        value = getattr(strategy, name)
        arrays = value.to_numpy_ndarrays() if isinstance(value, ArrayRecord) else value or ()
        keys = itertools.chain(model, itertools.repeat(""))
        for key, array in arrays.items() if isinstance(arrays, dict) else zip(keys, arrays, strict=False):
            finite = np.isfinite(array)
            if not finite.all() and not (key in model and np.array_equal(finite, model[key].isfinite().numpy())):
                return False
    return True


def check_named(field: str, name: str, params: Mapping[str, Any]) -> None:
    """Raise `ConfigurationError` if ``params`` lacks a required parameter of strategy ``name``; the error cites ``field``."""
    needed = NEED_CLIENTS.get(name)
    if needed is not None and needed not in params:
        raise ConfigurationError(f"{field}.{needed} must be given for {name!r}, got none")


def check_nodes(strategy: object, nodes: int) -> None:
    """Raise `ConfigurationError` if a round has too few nodes for the strategy: 4 f + 3 for Bulyan, else one."""
    least = 4 * strategy.num_malicious_nodes + 3 if isinstance(strategy, Bulyan) else 1
    require(nodes >= least, "nodes", nodes, f"at least {least}")


def check_parameters(strategy: FedAvg) -> None:
    """Raise `ConfigurationError` for out-of-range parameters that Flower's constructors accept."""
    for kind, name, low, high, open_low in _RANGES:
        if isinstance(strategy, kind):
            value = getattr(strategy, name)
            inside = isinstance(value, int | float) and (low < value if open_low else low <= value) and value < high
            allowed = f"{'above' if open_low else 'at least'} {low:g} and {'finite' if high == math.inf else f'below {high:g}'}"
            require(inside, name, value, allowed)
    if isinstance(strategy, Krum | MultiKrum | Bulyan):
        require(strategy.num_malicious_nodes >= 0, "num_malicious_nodes", strategy.num_malicious_nodes, "at least 0")
    if isinstance(strategy, MultiKrum):
        require(strategy.num_nodes_to_select >= 1, "num_nodes_to_select", strategy.num_nodes_to_select, "at least 1")


_DEEPEST = 16
_START = tuple(signature_of(Strategy.start).parameters)[1:]


def layers_of(strategy: Layer) -> list[Layer]:
    """Return a strategy and all that it wraps through ``strategy`` attributes, outermost first."""
    layers = [strategy]
    while isinstance(inner := vars(layers[-1]).get("strategy"), Strategy | OldApiStrategy) and len(layers) < _DEEPEST:
        layers.append(cast("Layer", inner))
    return layers


def check_hostable(strategy: Any, wrapper: str) -> None:
    """Raise `ConfigurationError` if the strategy cannot run on decompressed replies inside the class named ``wrapper``."""
    for layer in layers_of(strategy):
        name = type(layer).__name__
        if is_instance(layer, "Checkpointed"):
            raise ConfigurationError(f"strategy must be your own, got {name}: write {name}({wrapper}(...), ...)")
        if is_instance(layer, "CompressedStrategy", "Facade"):
            remedy = "pass the plain strategy, and give trial or compare an app without the plugin"
            raise ConfigurationError(f"strategy must take dense replies, got {name}, which has the plugin already: {remedy}")
        for beginning, why in _REFUSED.items():
            if any(ancestor.startswith(beginning) for ancestor in flower_ancestors(layer)):
                raise ConfigurationError(f"strategy must average arrays, got {name}: {why}")


def start_arguments(start: Callable[..., Any], args: Sequence[Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """Map the arguments of a call to a strategy's ``start`` to names. If it takes ``*args``, use Flower's parameter names."""
    parameters = signature_of(start).parameters.values()
    names = [parameter.name for parameter in parameters if parameter.kind < parameter.VAR_POSITIONAL]
    names += [name for name in _START[len(names) :] if name not in (*names, *options)]
    names += map(str, range(len(names), len(args)))
    return {**dict(zip(names, args, strict=False)), **options}


def sampling_of(strategy: Any) -> dict[str, Any]:
    """Return a strategy's sampling options and record keys, under their names in the new API."""
    names = SAMPLING if isinstance(strategy, OldApiStrategy) else {name: name for name in (*SAMPLING, *KEYS)}
    return {name: getattr(strategy, theirs) for name, theirs in names.items() if hasattr(strategy, theirs)}


def flower_class(strategy: object) -> Any:
    """Return the nearest of Flower's classes that a strategy derives from."""
    return next(cls for cls in type(strategy).__mro__ if cls.__module__.startswith("flwr."))


def flower_ancestors(strategy: object) -> list[str]:
    """Return the names of Flower's classes that a strategy derives from, the nearest first."""
    return [cls.__name__ for cls in type(strategy).__mro__ if cls.__module__.startswith("flwr.")]


def has_rule(strategy: object) -> bool:
    """Whether a strategy of either API derives from one of Flower's robust rules."""
    return not set(RULES).isdisjoint(flower_ancestors(strategy))


def is_optimiser(strategy: object) -> bool:
    """Whether a strategy of either API derives from one of Flower's server optimisers."""
    return not {"FedAvgM", "FedOpt"}.isdisjoint(flower_ancestors(strategy))


def is_plain(strategy: object, names: tuple[str, ...] = (*MEANS, *RULES)) -> bool:
    """Whether a strategy is one of the named Flower strategies, with no methods added, overridden or patched."""
    user_classes = [vars(cls) for cls in type(strategy).__mro__[:-1] if is_user_code(cls)]
    defines = any(inspect.isroutine(value) for members in user_classes for name, value in members.items() if name != "__init__")
    patched = any(inspect.isfunction(getattr(type(strategy), name, None)) for name in vars(strategy))
    return flower_ancestors(strategy)[0] in names and not defines and not patched


def is_user_code(definition: object) -> bool:
    """Whether a class or a function is defined outside Flower and this package."""
    return str(getattr(definition, "__module__", "")).partition(".")[0] not in ("flwr", "flwr_robustcomp")


def is_overridden(strategy: object, *methods: str) -> bool:
    """Whether user code overrides any of these methods, in a subclass or on the instance."""
    classes = [cls for cls in type(strategy).__mro__ if is_user_code(cls)]
    patched = [name for name in methods if name in vars(strategy)]
    theirs = any(not str(getattr(vars(strategy)[name], "__module__", "")).startswith("flwr_robustcomp.") for name in patched)
    return theirs or any(name in vars(cls) for cls in classes for name in methods)


_LIBRARIES = (sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages())


def is_local(module: ModuleType) -> bool:
    """Whether a module is a file of the user's, and not an installed one."""
    file = vars(module).get("__file__")
    return module.__name__ == "__main__" or (isinstance(file, str) and not file.startswith(_LIBRARIES))


def is_of_the_app(definition: type | FunctionType) -> bool:
    """Whether a class or a function is the app's, and not that of an installed library."""
    module = sys.modules.get(definition.__module__)
    return is_user_code(definition) and (module is None or is_local(module))


SHARE = 0.2
"""The share of Byzantine nodes that an app's rule expects, unless it is told another."""


class _ByShare(FedAvg):
    """A base that counts the attackers anew in each round. Between rounds it expects one, which sets the fewest nodes."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.num_malicious_nodes = 1

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Aggregate as Flower does, against as many attackers as the share and the replies allow."""
        replies = list(replies)
        most = max(1, (len(replies) - 3) // 4) if isinstance(self, Bulyan) else max(0, len(replies) - 1) // 2
        self.num_malicious_nodes = min(trim_of(SHARE, len(replies)), most)
        self._select(len(replies) - self.num_malicious_nodes)
        try:
            return super().aggregate_train(server_round, replies)
        finally:
            self.num_malicious_nodes = 1

    def _select(self, honest: int) -> None:
        """Take note of the number of honest replies."""


class _SelectingTheHonest(_ByShare):
    """A base for MultiKrum. Without ``num_nodes_to_select``, it averages as many updates as it expects honest ones."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._has_own_number = "num_nodes_to_select" in options

    def _select(self, honest: int) -> None:
        if not self._has_own_number:
            self.num_nodes_to_select = honest


BY_SHARE: dict[str, type[FedAvg]] = {
    # Logs and checkpoints know a rule by the name of Flower's class.
    name: type(FLOWER_STRATEGIES[name].__name__, (base, FLOWER_STRATEGIES[name]), {"__module__": __name__})
    for name, base in (("bulyan", _ByShare), ("krum", _ByShare), ("multi-krum", _SelectingTheHonest))
}
"""These rules by their names in a run config."""
