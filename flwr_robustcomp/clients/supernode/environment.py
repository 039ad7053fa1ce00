"""A watch on a fork's environment variables. The template's libraries have read theirs already, and would miss a change."""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from flwr_robustcomp.clients.supernode.app_imports import LIBRARIES, EnvironmentChange

__all__ = ["NVML_CHECK", "watch_environment"]

NVML_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
"""Makes torch look for a GPU without initialising CUDA. Torch reads it at each look, and Lightning and Accelerate set it."""

_PREFIXES = ("ATEN_", "GOMP_", "MKL_", "NPY_", "OMP_", "OPENBLAS_", "PANDAS_", "PYTORCH_", "SCIPY_", "SKLEARN_", "TORCH")
"""The beginnings of the variables that `LIBRARIES` read."""


def watch_environment(foreseen: Sequence[EnvironmentChange], report: Callable[[str], None]) -> None:
    """Call ``report`` with the name of each variable that the app changes, except in the ``foreseen`` statements.

    Installed packages set variables for themselves all the time, so their changes count only if they are for `LIBRARIES`.
    """

    def watched(change: Callable[..., None]) -> Callable[..., None]:
        def call(key: Any, *values: Any) -> None:
            change(key, *values)
            name = os.fsdecode(key)
            value = next(map(os.fsdecode, values), None)
            if value != os.environ.get(name) and _is_unforeseen(name, foreseen):
                report(name)

        return call

    # `os.environ` calls these before it updates itself. An audit hook would slow every other audited call.
    os.putenv = watched(os.putenv)
    os.unsetenv = watched(os.unsetenv)


def _is_unforeseen(name: str, foreseen: Sequence[EnvironmentChange]) -> bool:
    """Whether the code on the stack changes a variable for the app, in a statement that the template did not know."""
    stack = list(traceback.walk_stack(sys._getframe(2)))
    for frame, line in stack:
        if any(frame.f_code.co_filename.endswith(f"/{change.file}") and line in change.lines for change in foreseen):
            return False
    for frame, _ in stack:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package in sys.stdlib_module_names:
            continue
        if package in LIBRARIES:
            return False
        if {"site-packages", "dist-packages"}.intersection(Path(frame.f_code.co_filename).parts):
            return name.startswith(_PREFIXES) and name != NVML_CHECK
        return True
    return False
