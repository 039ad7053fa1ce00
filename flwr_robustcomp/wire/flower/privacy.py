"""The patches that keep Flower's differential privacy: what it clips and by which norm, and where it draws its noise.

The source of Flower's differential privacy noise. Flower draws it from NumPy's global generator, which an app or any of its
libraries may seed at any moment. Noise that can be drawn again can be subtracted. Flower has no argument for a generator, so
the name ``np`` is rebound in its modules that draw.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import math
import sys
from collections.abc import Iterator, Mapping
from types import ModuleType
from typing import Any, Self

import numpy as np
from flwr.serverapp.strategy import DifferentialPrivacyServerSideAdaptiveClipping, FedAvg

from flwr_robustcomp.compressors.packing.layout import COMPLEX, INTEGERS, Shaped
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.randomness import secret_gaussians
from flwr_robustcomp.wire.flower import warn_once
from flwr_robustcomp.wire.flower.callers import callers

_ADAPTING = {"_geometric_update", "aggregate_fit"}
"""The methods, of the new API and of the old, within which Flower adapts the clipping norm."""


def check_arrays(model: Mapping[str, Shaped], app_dtypes: Mapping[str, str], mechanism: str, *, flower_clips: bool) -> None:
    """Raise `ConfigurationError` if Flower's wrapper or mod, named ``mechanism``, would leave an array unprotected.

    The dtypes are names, and ``app_dtypes`` has the original ones of converted arrays. Flower's noise is real, and is cast to
    each array's dtype, so integers get none. Its clipping skips scalars, and rounds to each array's dtype.
    That only matters if ``flower_clips``, and this package does not clip again after it.
    """
    for name, array in model.items():
        dtype = app_dtypes.get(name, array.dtype)
        if dtype in COMPLEX:
            raise ConfigurationError(
                f"array {name!r} must be real for {mechanism}, which adds no noise to imaginary parts, "
                f"got {dtype}: send it as torch.view_as_real(array), or use LocalPrivacy"
            )
        if dtype in INTEGERS:
            raise ConfigurationError(
                f"array {name!r} must hold floats for {mechanism}, whose noise does not cover integers, got {dtype}: "
                "send it as floats, or leave it out of the arrays that the server and the nodes send"
            )
        if flower_clips and (array.dtype not in ("float32", "float64") or not array.shape):
            raise ConfigurationError(
                f"array {name!r} must be float32 or float64 with one dimension or more, for {mechanism} clips no others, "
                f"got {dtype} of shape {tuple(array.shape)}"
            )


@contextlib.contextmanager
def adapting_norm(wrapper: Any, counted: float) -> Iterator[None]:
    """Return a context for one aggregation, at whose end an adaptive wrapper's clipping norm moves towards its quantile.

    That is a quantile of the share ``counted`` of the replies. The others are trimmed: they reach the wrapper as zeros, and
    would pass for unclipped updates, so that a high target could never be met.

    Before Flower 1.46, the wrappers of both APIs have two faults. They lower the norm if too many updates were clipped, so
    that it runs away. And they adapt it before they scale the noise by it, though the updates were clipped to the old norm.
    """
    norm = wrapper.clipping_norm
    held = wrapper.clipping_norm = _HeldNorm(norm)
    try:
        yield
    finally:
        if wrapper.clipping_norm is held:
            factor = held.factor
            if held.is_flowers:
                if _flower_adapts_backwards():
                    factor = 1 / factor
                # The factor is exp(rate * (clipped share - target)). Divide that noisy share by ``counted``.
                at_zero = math.exp(-wrapper.clip_norm_lr * wrapper.target_clipped_quantile)
                factor = at_zero * (factor / at_zero) ** (1 / counted)
            wrapper.clipping_norm = norm * factor


class _HeldNorm(float):
    """A number that notes a factor for later, in place of being multiplied by it."""

    factor: float = 1
    is_flowers = False  # a subclass may have a rule of its own

    def __imul__(self, factor: float) -> Self:
        self.factor *= factor
        self.is_flowers = any(callers("flwr", _ADAPTING))
        return self


@functools.cache
def _flower_adapts_backwards() -> bool:
    """Whether the installed Flower lowers the clipping norm after a round in which every update was clipped."""
    adapt = getattr(DifferentialPrivacyServerSideAdaptiveClipping, "_geometric_update", None)
    if adapt is None:
        return False
    wrapper = DifferentialPrivacyServerSideAdaptiveClipping(FedAvg(), 0.0, 1, initial_clipping_norm=1.0)
    adapt(wrapper, 1.0)
    return wrapper.clipping_norm < 1


class _Overlay:
    """A module with some of its names replaced."""

    def __init__(self, module: ModuleType, **replaced: object) -> None:
        self._module = module
        vars(self).update(replaced)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)


def _secret_normal(loc: float = 0.0, scale: float = 1.0, size: tuple[int, ...] = ()) -> Any:
    """Draw as `numpy.random.normal` does, but from the operating system."""
    return loc + scale * secret_gaussians(math.prod(size)).reshape(size)


_NUMPY = _Overlay(np, random=_Overlay(np.random, normal=_secret_normal))


def make_noise_secret(mechanism: type) -> None:
    """Let a class of Flower's privacy wrappers or mods draw its noise from the operating system.

    That is never undone, because a wrapper around this package's strategy draws after each of our methods has returned.
    """
    modules = [vars(sys.modules[cls.__module__]) for cls in mechanism.__mro__ if cls.__module__.startswith("flwr.")]
    functions = [value for module in modules for name, value in module.items() if "noise" in name and inspect.isfunction(value)]
    drawing = [function.__globals__ for function in functions]
    if not any("np" in module for module in drawing):
        warn_once("how it draws privacy noise", "your code must not seed the generator of that noise")
    for module in (*modules, *drawing):
        if module.get("np") is np:
            module["np"] = _NUMPY
