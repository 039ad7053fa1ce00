"""The template process: it imports Flower and one app's libraries, and each of its forks runs ``flwr-clientapp`` once."""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

from flwr_robustcomp._internal.lazy import torch, torch_is_loaded
from flwr_robustcomp.clients.supernode.app_imports import NVML_CHECK, AppSource, watch_environment
from flwr_robustcomp.clients.supernode.fork_server import serve
from flwr_robustcomp.clients.supernode.launcher import hold_lock
from flwr_robustcomp.errors import printable
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.flower.commands import CLIENT_APP, load_command, prepare_client_app

FAB, FAILURE = "app.fab", "failure"
"""Names in the node's folder: the app, and the reason for which the template gave up."""

_GPU_DEVICES = ("/dev/nvidia-uvm", "/dev/kfd", "/dev/dxg")
"""The devices that the drivers of CUDA, ROCm and WSL2 open when they are initialised, after which a fork cannot use them."""


def main(folder: str) -> object:
    """Become the fork server of a node's folder; in a fork, return the result of ``flwr-clientapp``."""
    try:
        command = load_command(CLIENT_APP)
        prepare_client_app()
        app = AppSource(Path(folder, FAB))
        foreseen = app.environment_changes()
        with _without_cuda():
            _preload(app)
        _check_forkable()
        serve(folder)
    except Exception as error:  # noqa: BLE001 (an import can raise anything; the node logs it and goes on cold)
        Path(folder, FAILURE).write_text(f"{type(error).__name__}: {error}", encoding="utf-8", errors="replace")
        return 1
    hold_lock(folder)
    watch_environment(foreseen, functools.partial(_give_up, folder))
    return command()


def _give_up(folder: str, variable: str) -> None:
    """Have the node start the app's next messages cold. This one cannot start again, because Flower hands it out only once."""
    reason = f"the app changed {printable(variable)} after its libraries were imported"
    with contextlib.suppress(OSError), Path(folder, FAILURE).open("x", encoding="utf-8") as failure:
        LOG.warning("robustcomp: %s, so they may ignore it in this message; set it in the node's environment", reason)
        failure.write(reason)


@contextlib.contextmanager
def _without_cuda() -> Iterator[None]:
    """Make `torch.cuda.is_available`, which some modules call when they are imported, answer without initialising CUDA."""
    before = os.environ.get(NVML_CHECK)
    os.environ[NVML_CHECK] = "1"
    yield
    if before is None:
        del os.environ[NVML_CHECK]
    else:
        os.environ[NVML_CHECK] = before


def _preload(app: AppSource) -> None:
    """Import an app's libraries, unless it has modules of its own in their place."""
    before = sys.modules.keys() - {"flwr_robustcomp"}
    for module, names in app.library_imports():
        __import__(module, fromlist=names)
    if torch_is_loaded() and not app.environment_changes():
        importlib.import_module("torch._dynamo")  # any optimizer imports it, which takes as long as torch itself
    if hidden := app.top_level_names() & (sys.modules.keys() - before):
        raise ImportError(f"the app has its own module {min(hidden)}")


def _check_forkable() -> None:
    if threading.active_count() > 1:
        raise RuntimeError("a library started a thread when it was imported")
    open_files = {os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()}
    if open_files.intersection(_GPU_DEVICES) or (torch_is_loaded() and torch.cuda.is_initialized()):  # type: ignore[no-untyped-call]
        raise RuntimeError("a library initialised the GPU when it was imported")
