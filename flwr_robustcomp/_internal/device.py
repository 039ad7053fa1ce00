"""Keeps this package's tensors on the CPU, whatever default device an app has set."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from flwr_robustcomp._internal.lazy import torch, torch_is_loaded

__all__ = ["on_cpu"]


def on_cpu() -> AbstractContextManager[object]:
    """Return a context for our own work, and never for the app's. It slows every call of torch, so it is set only if needed."""
    return torch.device("cpu") if torch_is_loaded() and torch.get_default_device().type != "cpu" else nullcontext()
