"""Keeps this package's tensors on the CPU, whatever default device an app has set."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

import torch

__all__ = ["on_cpu"]


def on_cpu() -> AbstractContextManager[object]:
    """Return a context for our own work, and never for the app's. It slows every call of torch, so it is set only if needed."""
    return nullcontext() if torch.get_default_device().type == "cpu" else torch.device("cpu")
