"""The template process: it imports Flower and one app's libraries, and each of its forks runs ``flwr-clientapp`` once."""

from __future__ import annotations

import contextlib
import importlib
import os
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

from flwr_robustcomp._internal.lazy import torch, torch_is_loaded
from flwr_robustcomp.flower.commands import CLIENT_APP, load_command, prepare_client_app
from flwr_robustcomp.supernode.app_imports import AppSource
from flwr_robustcomp.supernode.fork_server import serve
from flwr_robustcomp.supernode.launcher import hold_lock

__all__ = ["FAB", "FAILURE", "main"]

FAB, FAILURE = "app.fab", "failure"
"""Names in the node's folder: the app, and the reason for which the template gave up."""

_GPU_DEVICES = ("/dev/nvidia-uvm", "/dev/kfd")
"""The devices that CUDA's and ROCm's drivers open when they are initialised, after which a fork cannot use them."""

_NVML_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"


def main(folder: str) -> object:
    """Become the fork server of a node's folder; in a fork, return the result of ``flwr-clientapp``."""
    try:
        command = load_command(CLIENT_APP)
        prepare_client_app()
        with _without_cuda():
            _preload(AppSource(Path(folder, FAB)))
        _check_forkable()
        serve(folder)
    except Exception as error:  # noqa: BLE001 (an import can raise anything; the node logs it and goes on cold)
        Path(folder, FAILURE).write_text(f"{type(error).__name__}: {error}", encoding="utf-8", errors="replace")
        return 1
    hold_lock(folder)
    return command()


@contextlib.contextmanager
def _without_cuda() -> Iterator[None]:
    """Make `torch.cuda.is_available`, which some modules call when they are imported, answer without initialising CUDA."""
    before = os.environ.get(_NVML_CHECK)
    os.environ[_NVML_CHECK] = "1"
    yield
    if before is None:
        del os.environ[_NVML_CHECK]
    else:
        os.environ[_NVML_CHECK] = before


def _preload(app: AppSource) -> None:
    """Import an app's libraries, unless it has modules of its own in their place."""
    before = sys.modules.keys() - {"flwr_robustcomp"}
    for module, names in app.library_imports():
        __import__(module, fromlist=names)
    if torch_is_loaded():
        importlib.import_module("torch._dynamo")  # any optimizer imports it, which takes as long as torch itself
    if hidden := app.top_level_names() & (sys.modules.keys() - before):
        raise ImportError(f"the app has its own module {min(hidden)}")


def _check_forkable() -> None:
    if threading.active_count() > 1:
        raise RuntimeError("a library started a thread when it was imported")
    open_files = {os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()}
    if open_files.intersection(_GPU_DEVICES) or (torch_is_loaded() and torch.cuda.is_initialized()):  # type: ignore[no-untyped-call]
        raise RuntimeError("a library initialised the GPU when it was imported")
