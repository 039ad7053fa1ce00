"""Keeps tensors on the CPU, whatever default device an app has set.

This package names the device of every tensor that it creates, and a test holds that. So it need not change the default, which
an app's callbacks rely on. `on_cpu` is for code that names no device but must compute on the CPU, such as ByzFL's rules
or a user's compressor on a node.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from flwr_robustcomp._internal.lazy import torch, torch_is_loaded


def on_cpu() -> AbstractContextManager[object]:
    """Return a context that makes the CPU torch's default device. Never use it around an app's training or callbacks."""
    # A device context slows every torch call, so it is entered only if needed.
    return torch.device("cpu") if torch_is_loaded() and torch.get_default_device().type != "cpu" else nullcontext()
