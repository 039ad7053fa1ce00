"""Flower's differential privacy wrappers: where they may stand, and what they may hold.

A wrapper's noise fits a plain mean of ``num_sampled_clients`` updates of norm C at most. docs/reference/privacy.md lists the
combinations in which one node has no more influence than that, and `check_wrapped` refuses all others.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideAdaptiveClipping,
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideAdaptiveClipping,
    DifferentialPrivacyServerSideFixedClipping,
    QFedAvg,
    Strategy,
)
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.defence.log import listed
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.defence.verdicts import Reason, Rejection
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.strategies.flower.builtin import flower_ancestors, flower_class, is_overridden, layers_of
from flwr_robustcomp.strategies.flower.private_settings import check_settings, package_class
from flwr_robustcomp.strategies.replies.validation import ValidatedReplies
from flwr_robustcomp.wire.flower import OldApiStrategy
from flwr_robustcomp.wire.flower.callers import callers
from flwr_robustcomp.wire.flower.clipping import check_arrays
from flwr_robustcomp.wire.flower.noise import make_noise_secret
from flwr_robustcomp.wire.flower.old_strategies import OLD_PRIVATE

if TYPE_CHECKING:
    from flwr.app import ArrayRecord

    from flwr_robustcomp.compressors.packing import Packing

__all__ = [
    "NORM_BIT",
    "PRIVATE",
    "accountant_of",
    "check_buffers",
    "check_model",
    "check_wrapped",
    "enclosing_wrapper",
    "is_clipped",
    "is_private",
    "leave_out",
    "never_zero",
    "wrapper_in",
]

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
