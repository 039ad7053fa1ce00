"""Compatibility checks for Flower's differential privacy wrappers."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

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

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.flower.callers import callers
from flwr_robustcomp.flower.clipping import refused_arrays, skipped_arrays
from flwr_robustcomp.flower.old_strategies import OLD_PRIVATE
from flwr_robustcomp.flower.versions import flower_version
from flwr_robustcomp.packing.conversion import COMPLEX, INTEGERS
from flwr_robustcomp.strategies.flower.builtin import flower_ancestors, layers_of
from flwr_robustcomp.strategies.replies.common import Update
from flwr_robustcomp.strategies.replies.screening import Screened
from flwr_robustcomp.strategies.report import Reason, Rejection

__all__ = [
    "NORM_BIT",
    "PRIVATE",
    "accountant_of",
    "check_dtypes",
    "check_integers",
    "check_model",
    "check_wrapped",
    "is_called_by_privacy",
    "is_clipped",
    "is_private",
    "leave_out",
    "never_zero",
]

_CLIPS = (DifferentialPrivacyServerSideFixedClipping, DifferentialPrivacyServerSideAdaptiveClipping)
PRIVATE = (*_CLIPS, DifferentialPrivacyClientSideFixedClipping, DifferentialPrivacyClientSideAdaptiveClipping)
"""Flower's differential privacy wrappers, with server-side or client-side clipping. All add noise to the model."""

_READ_REPLIES = (*_CLIPS, DifferentialPrivacyClientSideAdaptiveClipping)

NORM_BIT = "norm_bit"
"""Name of the metric in which Flower's `adaptiveclipping_mod` reports whether it clipped."""


def check_wrapped(strategy: Strategy) -> None:
    """Raise `ConfigurationError` if ``strategy`` is called by a Flower privacy wrapper that cannot read compressed replies."""
    for _, owner in callers("flwr", {"configure_train"}):
        if isinstance(owner, _READ_REPLIES):
            wrapper, name = type(owner).__name__, type(strategy).__name__
            inside = "strategy" if name == "Decompressed" else "FedAvg()"
            raise ConfigurationError(
                f"{wrapper} must stand inside, where replies are decompressed: Decompressed({wrapper}({inside}, ...), "
                f"compressor=...), or with a defence configured_strategy({wrapper}(...), run_config), "
                f"got it around {name}, whose replies are packed"
            )


def is_private(strategy: Any) -> bool:
    """Whether a strategy of either API is, or wraps, a differential privacy wrapper."""
    return any(isinstance(layer, (*PRIVATE, *OLD_PRIVATE)) for layer in layers_of(strategy))


def accountant_of(strategy: Strategy) -> Any:
    """Return the privacy accountant of a strategy's wrapper for differential privacy; None if there is none."""
    wrappers = [layer for layer in layers_of(strategy) if isinstance(layer, PRIVATE)]
    return getattr(wrappers[0], "accountant", None) if wrappers else None


def is_clipped(strategy: Any) -> bool:
    """Whether a strategy of either API is, or wraps, a privacy wrapper with server-side clipping."""
    return any("ServerSide" in name for layer in layers_of(strategy) for name in flower_ancestors(layer))


def check_dtypes(app_dtypes: Mapping[str, str]) -> None:
    """Raise `ConfigurationError` if a model under Flower's differential privacy has arrays that were converted to floats."""
    for name, dtype in app_dtypes.items():
        if dtype in COMPLEX:
            raise ConfigurationError(
                f"array {name!r} must be real for Flower's differential privacy, which adds no noise to imaginary parts, "
                f"got {dtype}: send it as torch.view_as_real(array), or use LocalPrivacy"
            )
        if dtype in INTEGERS:
            raise ConfigurationError(
                f"the model must hold floats for Flower's differential privacy, got only integers: send {name!r} as float64"
            )


def check_integers(model: Mapping[str, Tensor]) -> None:
    """Raise `ConfigurationError` if this Flower's differential privacy would raise for the model's integer arrays."""
    refused = refused_arrays(model)
    if refused:
        raise ConfigurationError(
            f"the model must hold only floats for the differential privacy of Flower {flower_version()}, got the integers "
            f"{', '.join(refused[:8])}: leave them out of the arrays that the server and the nodes send"
        )


def is_called_by_privacy() -> bool:
    """Whether one of Flower's privacy wrappers stands around the strategy that is configuring a round."""
    return any(isinstance(owner, PRIVATE) for _, owner in callers("flwr", {"configure_train"}))


def check_model(strategy: Strategy, model: Mapping[str, Tensor]) -> None:
    """Raise `ConfigurationError` if a strategy clips on the server and the model has arrays that Flower cannot clip.

    Flower scales each array in its original dtype, and silently skips scalars. Integer arrays pass if it leaves them alone.
    """
    skipped = skipped_arrays(model) if is_private(strategy) else ()
    if not is_clipped(strategy):
        return
    bad = [n for n, t in model.items() if n not in skipped and (t.dtype not in (torch.float32, torch.float64) or t.ndim == 0)]
    if bad:
        raise ConfigurationError(
            f"model must hold float32 or float64 arrays of one dimension or more, for {type(layers_of(strategy)[0]).__name__} "
            f"clips no others, got {', '.join(f'{n} ({model[n].dtype}, {model[n].ndim} dimensions)' for n in bad[:8])}"
        )


def never_zero(w: Tensor, step: Tensor) -> Tensor:
    """Return ``w - step``, shape (d,), nudged if need be to differ from ``w``: Flower's clipping divides by their distance."""
    moved = w - step
    if len(w) and torch.equal(moved, w):
        i = int(w.abs().argmax())
        least = max(1e-15, float(w[i].abs()) * torch.finfo(w.dtype).eps)  # its square is not zero in float32
        moved[i] += least
    return moved


def leave_out(screened: Screened, strategy: Strategy, weight_key: str | None) -> None:
    """Reject, in place, accepted replies whose metrics would make a Flower strategy raise or compute NaN.

    This checks the loss that q-FedAvg needs, and the "was clipped" flag of client-side adaptive clipping. If the strategy has a
    privacy accountant, a reply's weight (the metric ``weight_key``, unless None) must also equal the majority's.
    """
    layers, accepted = layers_of(strategy), list(screened.accepted)
    weight = _usual_weight(accepted) if weight_key and any(getattr(layer, "accountant", None) for layer in layers) else None
    for update in accepted:
        why = _fault(update, layers)
        if why is None and weight is not None and update.weight != weight:
            why = f"metric {weight_key!r} must be {weight:g}, as of most clients: the accountant weights them equally"
        if why is not None:
            screened.accepted.remove(update)
            screened.rejected.append(Rejection(update.node_id, Reason.METRICS, why))


def _fault(update: Update, layers: Sequence[Strategy]) -> str | None:
    for layer in layers:
        if isinstance(layer, QFedAvg):
            loss = update.metrics.get(layer.train_loss_key)
            if not isinstance(loss, int | float) or not 0 <= loss < math.inf:
                return f"metric {layer.train_loss_key!r} must be a number from 0, which QFedAvg weights by"
        elif isinstance(layer, DifferentialPrivacyClientSideAdaptiveClipping) and update.metrics.get(NORM_BIT) not in (0, 1):
            return f"metric {NORM_BIT!r} must be 0 or 1: list adaptiveclipping_mod after the compression"
    return None


def _usual_weight(accepted: Sequence[Update]) -> float | None:
    """Return the weight that more than half of the clients have, None if there is none."""
    counts = Counter(update.weight for update in accepted)
    value, count = max(counts.items(), key=lambda item: item[1], default=(0.0, 0))
    return value if 2 * count > len(accepted) else None
