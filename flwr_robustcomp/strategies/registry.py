"""The registry of strategies, and their construction from a name and parameters. Its names import no torch."""

from __future__ import annotations

import functools
import inspect
from collections import ChainMap
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import strategies
from flwr_robustcomp._internal.lazy import Registry
from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.component import Component, build, parameters_of, resolve
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.strategies.flower.builtin import BY_SHARE, FLOWER_STRATEGIES, TREE_NAMES, TREES_REFUSED, check_named

if TYPE_CHECKING:
    from flwr_robustcomp.strategies import Arrivals, CompressedStrategy, Decompressed, Policy, ServerStep
    from flwr_robustcomp.wire.downlink import Downlink


OURS: Registry[type[CompressedStrategy]] = Registry.of(
    {
        "align-ins": "strategies.baselines:AlignIns",
        "byz-ef21": "strategies.research.byz_ef21:ByzEF21",
        "byzfl": "strategies.byzfl:ByzFL",
        "cclip": "strategies.research.published:CClip",
        "fed-nl": "strategies.research.byz_ef21:FedNL",
        "fl-detector": "strategies.research.published:FLDetector",
        "flame": "strategies.research.published:NoisyFlame",
        "majority-vote": "strategies.baselines:SignMajorityVote",
        "node-momentum": "strategies.research.node_vectors:NodeMomentum",
        "norm-threshold": "strategies.norm_threshold:NormThreshold",
        "robust-compressed": "strategies.robust_compressed:RobustCompressed",
        "robust-learning-rate": "strategies.research.published:RobustLearningRate",
        "weak-dp": "strategies.research.published:WeakDP",
    }
)

STRATEGIES: tuple[str, ...] = tuple(sorted([*OURS, *FLOWER_STRATEGIES]))
"""The strategy names that run configs and scenarios accept. Flower's strategies are wrapped in `Decompressed`.

Flower's averaging strategies weight clients by their reported example counts, as they do without compression.
"""

# Parameters that a strategy's table cannot set: they come from other settings, or from the app (sampling, keys, callbacks).
_OURS_ALONE = {"arrivals", "compressor", "downlink", "granularity", "on_round", "policy", "root", "step", "uncompressed"}
_OURS_ALONE |= {"weight_required"}
_RESERVED = {*_OURS_ALONE, *signature_of(FedAvg.__init__).parameters}


STEPS: Registry[type[ServerStep]] = Registry.of(
    {
        "adam": "defence.server_step:Adam",
        "damped-newton": "defence.server_step:DampedNewton",
        "momentum": "defence.server_step:Momentum",
        "nesterov": "defence.server_step:Nesterov",
        "plain": "defence.server_step:Plain",
    }
)
"""The server optimisers, by their names in run configs."""


def find_strategy(field: str, name: str) -> Callable[..., FedAvg]:
    """Return the strategy class for a name or an import path, or raise a `ConfigurationError` that names the key ``field``."""
    if name in TREE_NAMES:
        raise ConfigurationError(f"{field} must average arrays, got {name!r}: {TREES_REFUSED}")
    return resolve(field, ChainMap[str, Any](OURS, FLOWER_STRATEGIES), name, base=FedAvg)


def settable(name: str) -> list[inspect.Parameter]:
    """Return the parameters of a named strategy that a run config or a scenario can set."""
    factory = find_strategy("strategy", name)
    parameters = [parameter for parameter in parameters_of(factory) if parameter.name not in _reserved(factory)]
    shared = [parameter for parameter in parameters_of(strategies.Decompressed) if parameter.name == "step_size"]
    return parameters if name in OURS else parameters + shared


def build_strategy(
    field: str,
    component: Component,
    *,
    packing: Packing,
    on_round: Callable[..., None] | None = None,
    policy: Policy | None = None,
    downlink: Downlink | None = None,
    arrivals: Arrivals | None = None,
    **fedavg_options: Any,
) -> CompressedStrategy | Decompressed:
    """Build a strategy by name: one of ours, or one of Flower's behind `Decompressed`.

    Parameters
    ----------
    field : str
        The key or field that holds the component, for error messages.
    component : Component
        One of `STRATEGIES`, or the import path of a `CompressedStrategy` or of a subclass of Flower's `FedAvg`, with its
        parameters. Flower's strategies also take ``step_size``, which goes to `Decompressed`. ``fed-prox`` needs
        ``proximal_mu``, and ``q-fed-avg`` needs ``client_learning_rate`` and a training loss from the clients. Without
        ``num_malicious_nodes``, Flower's rules expect a fifth of each round's replies to attack.
    packing : Packing
        Must match the clients'.
    on_round, policy, downlink, arrivals
        As for `CompressedStrategy`.
    **fedavg_options
        Passed to Flower's strategy.

    Raises
    ------
    ConfigurationError
        For an unknown name or parameter, or a value out of range.
    """
    common: dict[str, Any] = {"compressor": packing, "on_round": on_round, "policy": policy}
    common |= {"downlink": downlink, "arrivals": arrivals}
    check_named(field, component.name, component.params)
    factory = find_strategy(field, component.name)
    if "num_malicious_nodes" not in component.params:
        factory = BY_SHARE.get(component.name, factory)
    _check_root(component.name, factory, fedavg_options)
    if "roster" in fedavg_options and all(parameter.name != "roster" for parameter in parameters_of(factory)):
        raise ConfigurationError(f"roster must be left out with the strategy {component.name!r}: robust-compressed takes one")
    if not (isinstance(factory, type) and issubclass(factory, strategies.CompressedStrategy)):
        wrapper_params = {key: value for key, value in component.params.items() if key == "step_size"}
        rest = Component(name=component.name, **{k: v for k, v in component.params.items() if k not in wrapper_params})
        inner = build(
            field, {rest.name: factory}, rest, reserved=_RESERVED, elsewhere=("step_size",), kin=OURS, **fedavg_options
        )
        wrapper = Component(name=rest.name, **wrapper_params)
        return build(field, {rest.name: strategies.Decompressed}, wrapper, strategy=inner, **common)
    reserved = _reserved(factory)
    return build(field, {component.name: factory}, component, reserved=reserved, kin=OURS, **common, **fedavg_options)


@functools.cache
def _reserved(factory: Callable[..., FedAvg]) -> set[str]:
    """Return the names of a strategy's constructor parameters that users may not set in a run config or a scenario.

    They include ``norm_order`` unless the subclass declares it: setting it would reject every reply that reports no norm.
    """
    owners = [cls for cls in factory.__mro__ if "norm_order" in signature_of(cls.__init__).parameters]  # type: ignore[attr-defined]
    return {*_RESERVED, "norm_order"} if owners[:1] == [strategies.CompressedStrategy] else _RESERVED


def _check_root(name: str, factory: Callable[..., FedAvg], options: Mapping[str, Any]) -> None:
    """Raise `ConfigurationError` if ``root`` (server-side training, as in FLTrust) is set but the strategy does not take it."""
    if "root" in options:
        allowed = f"left out with the strategy {name!r} (robust-compressed has filters that look at one)"
        require("root" in signature_of(factory).parameters, "root", options["root"], allowed)
