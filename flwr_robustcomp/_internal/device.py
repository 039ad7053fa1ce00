"""Keeps this package's tensors on the CPU, whatever default device an app has set."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from flwr_robustcomp._internal.lazy import torch, torch_is_loaded

__all__ = ["on_cpu"]


def on_cpu() -> AbstractContextManager[object]:
    """Return a context that makes the CPU torch's default device. Use it around this package's code, never the app's."""
    # A device context slows every torch call, so it is entered only if needed.
    return torch.device("cpu") if torch_is_loaded() and torch.get_default_device().type != "cpu" else nullcontext()
