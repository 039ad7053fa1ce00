"""Support for Flower's differential privacy mods: check their order, and keep compressed updates within the clipping norm."""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

from flwr_robustcomp import wire
from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.clients.node import CLIPPING_NORM, array_records
from flwr_robustcomp.compressors.packing.packing import Span, compress_spans
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.ops.norms import vector_norm
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.flower.callers import callers, inner_mods
from flwr_robustcomp.wire.flower.privacy import check_arrays, make_noise_secret

if TYPE_CHECKING:
    from flwr.app import RecordDict
    from torch import Tensor


_SLACK = 1e-6
"""The relative tolerance on the clipping norm, for rounding in float32."""

_TRIES = 4


def check_mod_order() -> None:
    """Raise `ConfigurationError` if one of Flower's differential privacy mods is listed before the compression mod.

    In that order it would clip the compressed bytes, or add noise to them.
    """
    for name, owner in callers("flwr", {"fixedclipping_mod", "adaptiveclipping_mod", "__call__"}):
        kind = name if owner is None else type(owner).__name__
        if kind in ("fixedclipping_mod", "adaptiveclipping_mod", "LocalDpMod"):
            raise ConfigurationError(
                f"mods must list {kind} after the compression, which packs what it has clipped: "
                f"ClientApp(mods=[CompressionMod(...), {kind}]), got it before"
            )


def check_local_noise(request: RecordDict) -> None:
    """Make the noise of a `LocalDpMod` after the running mod secret; `ConfigurationError` if it would miss an array."""
    mechanisms = [cls for mod in inner_mods() for cls in type(mod).__mro__ if cls.__name__ == "LocalDpMod"]
    if not mechanisms:
        return
    for mechanism in mechanisms:
        make_noise_secret(mechanism)
    for record in array_records(request).values():
        model = wire.npy.shared_model(record)
        check_arrays(model.stored, model.app_dtypes, "LocalDpMod", flower_clips=True)


def within_clip(
    bound: float,
    model: Mapping[str, Tensor],
    x: Tensor,
    aside: Mapping[str, Tensor],
    *,
    spans: Sequence[Span],
    rng: np.random.Generator | None,
) -> Tensor:
    """Return the vector to compress, scaled down so that the compressed update stays within the server's clipping norm.

    Parameters
    ----------
    bound : float
        The clipping norm C of the request (`clipping_norm`).
    model : mapping of str to Tensor
        The received model w_t.
    x : Tensor, shape (d,), working precision
        The update, plus any error feedback residual e.
    aside : mapping of str to Tensor
        The client's new values of the arrays that travel uncompressed.
    spans, rng
        The separately compressed slices with their compressors, and the generator that they will use; it is not advanced.

    Returns
    -------
    Tensor, shape (d,)
        p = a x with a <= 1, such that Q(p) and the change of the uncompressed arrays have a joint norm of at most C,
        within a millionth. The clipped excess is lost, as without compression: the next residual is p - Q(p).

    Raises
    ------
    ConfigurationError
        If the uncompressed arrays alone change by more than C, or if scaling p down does not bring Q(p) within the bound.

    Notes
    -----
    Flower's clipping mods bound the update, but the server's noise must cover the vector that is sent. Error feedback adds e
    after them, and an unbiased quantiser increases the norm. So the norm of Q(p) is measured by a trial compression with a copy
    of the generator, and the bound holds for the actual payload.
    """
    moved = math.hypot(*(_distance(tensor, model[name]) for name, tensor in aside.items()))
    if moved > bound:
        raise ConfigurationError(
            f"the arrays that travel uncompressed ({', '.join(sorted(aside)[:8])}) must move by at most the "
            f"{CLIPPING_NORM} = {bound:g} of the request, got {moved:g}"
        )
    room = math.sqrt(bound**2 - moved**2)
    p = x
    length = vector_norm(p, 2)
    for _ in range(_TRIES):
        if length > room:
            p = p * (room / length)
        payloads = compress_spans(p, spans, copy.deepcopy(rng))
        length = math.hypot(*(s.compressor.norm(payload) for s, payload in zip(spans, payloads, strict=True)))
        if length <= room * (1 + _SLACK):
            LOG.info("What is sent is clipped at %s = %.4f", CLIPPING_NORM, bound)
            return p
    named = ", ".join(dict.fromkeys(repr(span.compressor) for span in spans))
    raise ConfigurationError(
        f"compressor must send at most the {CLIPPING_NORM} = {bound:g} of the request, and {named} sends {length:g} "
        f"of a vector that is {vector_norm(p, 2):g} long: choose one that scales with its argument"
    )


def _distance(a: Tensor, b: Tensor) -> float:
    return float(torch.linalg.vector_norm(a.to(torch.float64) - b.to(torch.float64)))
