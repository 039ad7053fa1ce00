"""Flower's differential privacy wrappers: where they may stand, the allow-list of settings, and the mean that gets their noise.

The settings under which one node moves the mean by no more than the noise of Flower's privacy wrappers assumes. This is an
allow-list. It reads the built strategy, so it does not matter how a setting was given. A setting that is not listed must keep
its default, and so must a new one until it is shown to be safe and gets a row in docs/reference/privacy.md.

A wrapper's noise fits a plain mean of ``num_sampled_clients`` updates of norm C at most. docs/reference/privacy.md lists the
combinations in which one node has no more influence than that, and `check_wrapped` refuses all others.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
import torch
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideAdaptiveClipping,
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideAdaptiveClipping,
    DifferentialPrivacyServerSideFixedClipping,
    FedAvg,
    QFedAvg,
    Strategy,
)
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.component import parameters_of
from flwr_robustcomp.defence.measurements import listed
from flwr_robustcomp.defence.server_step import Plain
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.defence.verdicts import Reason, Rejection
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import FILTERS
from flwr_robustcomp.filters.rules import Mean
from flwr_robustcomp.strategies.flower.builtin import flower_ancestors, flower_class, is_overridden, layers_of
from flwr_robustcomp.strategies.flower.hooks import Hooks
from flwr_robustcomp.strategies.replies.validation import ValidatedReplies
from flwr_robustcomp.wire.flower import LOG, OldApiStrategy, Parameters, parameters_to_ndarrays
from flwr_robustcomp.wire.flower.callers import callers
from flwr_robustcomp.wire.flower.privacy import adapting_norm, check_arrays, make_noise_secret
from flwr_robustcomp.wire.flower.strategies import OLD_PRIVATE

if TYPE_CHECKING:
    from flwr.app import ArrayRecord

    from flwr_robustcomp.compressors.packing import Packing


PRIVATE_DEFAULTS = {"filters": "norm", "length_screen": 0}
"""The settings that make the default defence a norm threshold, which keeps the guarantee."""

_FREE = {
    *signature_of(FedAvg).parameters,
    # These act before the clipping, or on the model alone.
    *("compressor", "granularity", "uncompressed", "reply", "radius", "seed"),
    # Whatever ranks the updates, one node changes the kept ones by one clipped update.
    *("trim", "norm", "norm_order", "weight_required"),
    # These decide who replies, and whether the round or the run goes on.
    *("quorum", "patience", "quarantine_after", "quarantine_rounds", "models_per_reply", "keep_best", "stop_after"),
    *("straggler_factor", "deadline", "surplus", "memory_limit", "require_download_limits", "on_round"),
    # These are checked part by part, or by `check_wrapped`.
    *("strategy", "policy", "arrivals", "downlink"),
}
"""The settings that may have any value."""

_Rule = tuple[bool, object, str]
"""Whether a setting is safe, its value, and the values that are safe."""


def package_class(strategy: object) -> type:
    """Return the nearest of this package's classes that a strategy derives from."""
    return next(cls for cls in type(strategy).__mro__ if cls.__module__.startswith("flwr_robustcomp."))


def check_settings(strategy: Any, wrapper: str, *, server_clips: bool) -> None:
    """Raise `ConfigurationError` if a setting of this package's ``strategy`` voids the guarantee of the named ``wrapper``."""
    for name, (is_safe, value, allowed) in _rules(strategy, server_clips):
        if not is_safe:
            raise ConfigurationError(f"{name} must be {allowed} to keep the privacy guarantee of {wrapper}, got {value!r}")


def _rules(strategy: Any, server_clips: bool) -> Iterator[tuple[str, _Rule]]:
    cls = package_class(strategy)
    is_known = cls.__name__ in ("RobustCompressed", "NormThreshold", "NoDefence")
    is_unchanged = not is_overridden(strategy, "aggregate", "aggregate_train")
    yield "strategy", (is_known and is_unchanged, type(strategy).__name__, "robust-compressed or norm-threshold")

    step_size = strategy.step.step_size if cls.__name__ == "RobustCompressed" else strategy.step_size
    listed: dict[str, _Rule] = {
        "step_size": (server_clips or step_size <= 1, step_size, "at most 1"),
        # A late update is packed again, which can lengthen it, and the clipping norm may have shrunk since.
        "late": (server_clips or strategy.arrivals.late == "drop", strategy.arrivals.late, '"drop"'),
    }
    if cls.__name__ == "RobustCompressed":
        listed |= _defence_rules(strategy)
    transport = strategy._server.transport
    for prefix, part, kind in (
        ("", strategy, cls),
        ("policy.", transport.policy, package_class(transport.policy)),
        ("arrivals.", transport.arrivals, package_class(transport.arrivals)),
    ):
        for name, default in _defaults(kind).items():
            if name in listed:
                yield prefix + name, listed[name]
            elif name not in _FREE:
                value = getattr(part, name)
                yield prefix + name, (value == default, value, "left out" if default is None else repr(default))


def _defence_rules(defence: Any) -> dict[str, _Rule]:
    """Return the rules for those settings of `RobustCompressed` whose built value is not the one that was given."""
    filters = [type(filter_) for filter_ in defence.filters]
    stages = [stage.name for stage in defence.defence_stages]
    names = "+".join([*(filter_.name for filter_ in defence.filters), *stages])
    is_threshold = filters in ([], [FILTERS["norm"]]) and not stages
    weighted = [node for node, site in defence.roster.sites.items() if site.trusted or site.examples]
    return {
        "roster": (not weighted, weighted, "without sizes and trust"),
        "weighting": (defence.weighting == "equal" or bool(stages), defence.weighting, '"equal"'),  # stages bring their own
        "filters": (is_threshold, names, '"norm" or "", without stages,'),
        "stages": (not stages, stages, "left out"),
        "rule": (type(defence.rule) is Mean, defence.rule.name, '"mean"'),
        "step": (type(defence.step) is Plain, defence.step, '"plain"'),
        "length_screen": (not defence.length_screen, defence.length_screen, "0"),
    }


@functools.cache
def _defaults(cls: type) -> dict[str, object]:
    return {parameter.name: parameter.default for parameter in parameters_of(cls)}


PRIVATE = (
    DifferentialPrivacyServerSideFixedClipping,
    DifferentialPrivacyServerSideAdaptiveClipping,
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyClientSideAdaptiveClipping,
)
"""Flower's differential privacy wrappers, with server-side or client-side clipping. All add noise to the model."""

_WRAPPERS = (*PRIVATE, *OLD_PRIVATE)

_MEANS = ("Strategy", "FedAvg", "FedProx", "FaultTolerantFedAvg")
"""Flower's classes, in both APIs, that return the replies' mean or leave the aggregation to the app (see `calibrated`)."""

NORM_BIT = "norm_bit"
"""Name of the metric in which Flower's `adaptiveclipping_mod` reports whether it clipped."""


def wrapper_in(strategy: Any) -> Any:
    """Return the privacy wrapper that a strategy of either API is or wraps; None if there is none."""
    return next((layer for layer in layers_of(strategy) if isinstance(layer, _WRAPPERS)), None)


def enclosing_wrapper() -> Any:
    """Return the privacy wrapper around the strategy that is configuring a round; None if there is none."""
    owners = (owner for _, owner in callers("flwr", {"configure_train", "configure_fit"}))
    return next((owner for owner in owners if isinstance(owner, _WRAPPERS)), None)


def is_private(strategy: Any) -> bool:
    """Whether a strategy of either API is, or wraps, a differential privacy wrapper."""
    return wrapper_in(strategy) is not None


def accountant_of(strategy: Strategy) -> Any:
    """Return the privacy accountant of a strategy's wrapper for differential privacy; None if there is none."""
    return getattr(wrapper_in(strategy), "accountant", None)


def is_clipped(strategy: Any) -> bool:
    """Whether a strategy of either API is, or wraps, a privacy wrapper with server-side clipping."""
    return any("ServerSide" in name for layer in layers_of(strategy) for name in flower_ancestors(layer))


def check_wrapped(strategy: Any) -> None:
    """Raise `ConfigurationError` unless this package's ``strategy`` keeps the guarantee of any wrapper in or around it.

    From then on, such a wrapper draws its noise from the operating system.
    """
    outer = enclosing_wrapper()
    if outer is not None:
        _check_around(outer, strategy)
        check_settings(strategy, type(outer).__name__, server_clips=False)
        make_noise_secret(type(outer))
    adapter = strategy._server.adapter
    if adapter is None:
        return
    _check_visible(adapter.strategy)
    inner = wrapper_in(adapter.strategy)
    if inner is not None:
        _check_held(inner)
        check_settings(strategy, type(inner).__name__, server_clips=is_clipped(inner))
        make_noise_secret(type(inner))


def _check_around(wrapper: Any, strategy: Any) -> None:
    """Allow only client-side fixed clipping directly around `NormThreshold`, whose result then has no noise yet."""
    name = type(wrapper).__name__
    is_threshold = wrapper.strategy is strategy and package_class(strategy).__name__ == "NormThreshold"
    if not (isinstance(wrapper, DifferentialPrivacyClientSideFixedClipping) and is_threshold):
        raise ConfigurationError(
            f"{name} must stand inside to keep its privacy guarantee, as in configured_strategy({name}(FedAvg(), ...), "
            "run_config), got it outside"
        )
    if is_overridden(strategy, "aggregate", "aggregate_train"):
        raise ConfigurationError(
            f"{type(strategy).__name__} must aggregate as NormThreshold does to keep the privacy guarantee of {name}: "
            f"move its code into a wrapper around {name}"
        )
    reason = f"to keep the privacy guarantee of {name}"
    # A share would let one more node change the number that is trimmed.
    require(isinstance(strategy.trim, int) or not strategy.trim, "trim", strategy.trim, f"a count {reason}")


def _check_visible(strategy: Any) -> None:
    """Refuse a privacy wrapper that the app's strategy keeps where `layers_of` does not look."""
    for layer in layers_of(strategy):
        for attribute, value in vars(layer).items():
            if attribute != "strategy" and isinstance(value, Strategy | OldApiStrategy) and is_private(value):
                raise ConfigurationError(
                    f"{type(layer).__name__} must keep {type(value).__name__} in the attribute 'strategy', "
                    f"so that the defence keeps its privacy guarantee, got {attribute!r}"
                )


def _check_held(wrapper: Any) -> None:
    """Refuse a wrapper whose noise does not fit what Flower's strategies inside it compute."""
    name = type(wrapper).__name__
    if not flower_class(wrapper).__name__.startswith("DifferentialPrivacy"):
        raise ConfigurationError(
            f"{name} keeps no privacy guarantee, because compression can lengthen the updates that its nodes have clipped: "
            "use DifferentialPrivacyServerSideFixedClipping"
        )
    for layer in layers_of(wrapper.strategy):
        if flower_class(layer).__name__ not in _MEANS:
            raise ConfigurationError(
                f"{name} must hold a plain mean to keep its privacy guarantee, as in {name}(FedAvg(), ...), "
                f"got {type(layer).__name__}"
            )


def check_model(wrapper: Any, arrays: ArrayRecord) -> None:
    """Raise `ConfigurationError` if a privacy wrapper would leave an array of the model unprotected."""
    model = wire.npy.shared_model(arrays)
    check_arrays(model.stored, model.app_dtypes, type(wrapper).__name__, flower_clips=is_clipped(wrapper))


def check_buffers(wrapper: Any, arrays: ArrayRecord, packing: Packing) -> None:
    """Raise `ConfigurationError` if nodes may send arrays uncompressed, whose median the enclosing ``wrapper`` cannot cover."""
    model = wire.npy.shared_model(arrays)
    buffers = {slot.name for slot in packing.layout(model.tensors).uncompressed if slot.shape.numel()}
    if packing.uncompressed:  # then the nodes also look for such arrays themselves
        buffers.update(model.roles.buffers)
    if buffers:
        name = type(wrapper).__name__
        raise ConfigurationError(
            f"the model must have no uncompressed buffers to keep the privacy guarantee of {name} around NormThreshold, got "
            f"{listed(sorted(buffers))}: leave them out, or use configured_strategy({name}(FedAvg(), ...), run_config)"
        )


def never_zero(w: Tensor, step: Tensor) -> Tensor:
    """Return ``w - step``, shape (d,), nudged if need be to differ from ``w``: Flower's clipping divides by their distance."""
    moved = w - step
    if len(w) and torch.equal(moved, w):
        i = int(w.abs().argmax())
        least = max(1e-15, float(w[i].abs()) * torch.finfo(w.dtype).eps)  # its square is not zero in float32
        moved[i] += least
    return moved


def leave_out(validated: ValidatedReplies, strategy: Strategy) -> None:
    """Reject, in place, accepted replies whose metrics would make a Flower strategy raise or compute NaN.

    This checks the loss that q-FedAvg needs, and the "was clipped" flag of client-side adaptive clipping.
    """
    layers = layers_of(strategy)
    for update in list(validated.accepted):
        why = _fault(update, layers)
        if why is not None:
            validated.accepted.remove(update)
            validated.rejected.append(Rejection(update.node_id, Reason.METRICS, why))


def _fault(update: Update, layers: Sequence[Strategy]) -> str | None:
    for layer in layers:
        if isinstance(layer, QFedAvg):
            loss = update.metrics.get(layer.train_loss_key)
            if not isinstance(loss, int | float) or not 0 <= loss < math.inf:
                return f"metric {layer.train_loss_key!r} must be a number from 0, which QFedAvg weights by"
        elif isinstance(layer, DifferentialPrivacyClientSideAdaptiveClipping) and update.metrics.get(NORM_BIT) not in (0, 1):
            return f"metric {NORM_BIT!r} must be 0 or 1: list adaptiveclipping_mod after the compression"
    return None


_Model = Mapping[str, npt.NDArray[Any]]


@contextlib.contextmanager
def calibrated(wrapper: Any, *, has_own_code: bool, counted: float = 1.0) -> Iterator[None]:
    """Return a context for one aggregation, in which the noise of ``wrapper`` fits what the strategy inside it returns.

    That noise is meant for the plain mean of ``num_sampled_clients`` updates. If there are fewer, each has more weight, so the
    noise grows to match. No class tells what the app's own code computes, and a trial call could save a model or count a
    round. So if the strategy ``has_own_code``, its result is compared with the mean, and `ConfigurationError` ends the run
    before any other result is published. ``counted`` is as for `adapting_norm`.
    """
    inner = wrapper.strategy
    method = "aggregate_fit" if isinstance(inner, OldApiStrategy) else "aggregate_train"
    configured = wrapper.num_sampled_clients

    def aggregate(server_round: int, replies: Iterable[Any], *args: Any, **options: Any) -> Any:
        replies = list(replies)
        if 0 < len(replies) < configured:
            LOG.info("\t> the noise is raised to fit %d nodes, because num_sampled_clients is %d", len(replies), configured)
            wrapper.num_sampled_clients = len(replies)
        mean = _Mean(replies) if has_own_code else None  # first, because the app may change the replies
        model, metrics = getattr(inner, method)(server_round, replies, *args, **options)
        if mean is not None and model and not mean.matches(_arrays_of(model)):
            name = type(wrapper).__name__
            raise ConfigurationError(
                f"{type(inner).__name__}.{method} must return the plain mean of all replies, as FedAvg does, to keep the "
                f"privacy guarantee of {name}: change the model after the noise, in a wrapper around {name}"
            )
        return model, metrics

    try:
        with Hooks(inner, {method: aggregate}), adapting_norm(wrapper, counted):
            yield
    finally:
        wrapper.num_sampled_clients = configured


class _Mean:
    """The replies' unweighted mean, and the rounding error of computing it in their dtypes."""

    def __init__(self, replies: Sequence[Any]) -> None:
        self.arrays: dict[str, Any] = {}
        self.errors: dict[str, Any] = {}
        count = len(replies)
        for reply in replies:
            for name, array in _model_in(reply).items():
                term = array.astype(np.float64) / count
                precision = np.finfo(array.dtype)
                error = (count + 2) * float(precision.eps) * np.abs(term) + float(precision.smallest_subnormal)
                self.arrays[name] = self.arrays.get(name, 0.0) + term
                self.errors[name] = self.errors.get(name, 0.0) + error

    def matches(self, model: _Model) -> bool:
        """Whether ``model`` is the mean wherever it is finite. Arrays with other names are compared in their order."""
        if len(model) != len(self.arrays):
            return False
        if model.keys() != self.arrays.keys():
            model = dict(zip(self.arrays, model.values(), strict=True))
        for name, array in model.items():
            if array.shape != np.shape(self.arrays[name]):
                return False
            is_near = np.abs(array - self.arrays[name]) <= self.errors[name]
            if not np.all(is_near | ~np.isfinite(array)):
                return False
        return True


def _model_in(reply: Any) -> _Model:
    if isinstance(reply, tuple):  # the old API's (client, result)
        return _arrays_of(reply[1].parameters)
    return _arrays_of(next(iter(reply.content.array_records.values())))


def _arrays_of(model: Any) -> _Model:
    if isinstance(model, Parameters):
        return {str(index): array for index, array in enumerate(parameters_to_ndarrays(model))}
    return {name: array.numpy() for name, array in model.items()}
