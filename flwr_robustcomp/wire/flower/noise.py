"""The source of Flower's differential privacy noise.

Flower draws it from NumPy's global generator, which an app or any of its libraries may seed at any moment. Noise that can be
drawn again can be subtracted. Flower has no argument for a generator, so the name ``np`` is rebound in its modules that draw.
"""

from __future__ import annotations

import inspect
import math
import sys
from types import ModuleType
from typing import Any

import numpy as np

from flwr_robustcomp.randomness import secret_gaussians
from flwr_robustcomp.wire.flower import warn_once

__all__ = ["make_noise_secret"]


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
