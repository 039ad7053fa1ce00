"""One fork server for all processes of a test's deployment, so that they import Flower and PyTorch once and share them.

The server and the nodes are those of `robustcomp supernode`. Only a harness needs the rest: the SuperLink's processes and the
nodes' templates are forks too, a ServerApp polls every second, and the SuperLink notices sooner that a SuperNode is gone.
"""

from __future__ import annotations

import atexit
import contextlib
import importlib
import os
import runpy
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace

from flwr_robustcomp.clients.supernode.launcher import COMMANDS, request_fork, write_command

__all__ = ["Forked", "write_commands"]

HEARTBEAT = 10
"""Seconds between two heartbeats of a SuperNode, at most, the least that Flower takes; a node is dead after two without one."""

_PYTHON = "forked-python"
_STARTED_BY_FLOWER = ("flwr-serverapp", "flower-superexec")
_COMMANDS = (*_STARTED_BY_FLOWER, "flwr-clientapp", "flower-supernode", "flower-superlink", "flwr")

_BEATING = ("flwr.supercore.heartbeat", "flwr.supernode.fleet_http_connection")
"""Modules that know the interval of heartbeats."""

_LIBRARIES = (
    "torch._dynamo",
    "torch.utils.data",
    "sklearn.datasets",
    "flwr.supernode.main",
    "flwr_robustcomp.clients.mods.configured",
    "flwr_robustcomp.settings",
    "flwr_robustcomp.clients.supernode.node",
)


class Forked:
    """A fork of the server in a folder, with the methods of `subprocess.Popen` that the harness uses."""

    def __init__(self, server: Path, command: Sequence[str], environment: Mapping[str, str], cwd: Path, output: int) -> None:
        with Path(os.devnull).open("rb") as nothing:
            streams = [nothing.fileno(), output, output]
            self.connection, self.pid = request_fork(str(server), command, environment, str(cwd), streams)
        self._status: int | None = None

    def poll(self) -> int | None:
        """Return its exit status, or None while it runs."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0.0)
        return self._status

    def wait(self, timeout: float = 60.0) -> int:
        """Return its exit status."""
        if self._status is None:
            self.connection.settimeout(timeout)
            try:
                self._status = int(self.connection.recv(64) or 1)
            except (BlockingIOError, TimeoutError):
                raise subprocess.TimeoutExpired(str(self.pid), timeout) from None
        return self._status


def write_commands(server: Path) -> Path:
    """Write the scripts that ask the server in a folder for a fork; return their folder, to be the first in ``PATH``."""
    for command in (*_STARTED_BY_FLOWER, _PYTHON):
        write_command(str(server), command)
    return server / COMMANDS


def _hasten() -> None:
    grid = importlib.import_module("flwr.superlink.grid.http_grid")
    grid.time = SimpleNamespace(**{**vars(time), "sleep": lambda seconds: time.sleep(min(seconds, 1.0))})
    for module in map(importlib.import_module, _BEATING):
        module.HEARTBEAT_DEFAULT_INTERVAL = HEARTBEAT


def _serve(server: str) -> object:
    """Serve; in each fork, run its command."""
    from flwr_robustcomp.clients.supernode.fork_server import serve
    from flwr_robustcomp.clients.supernode.node import run_supernode
    from flwr_robustcomp.wire.flower.commands import load_command

    for module in _LIBRARIES:
        importlib.import_module(module)
    commands = {name: load_command(name) for name in _COMMANDS}
    _hasten()
    serve(server)
    if sys.argv[0] == _PYTHON:
        del sys.argv[0]
        return runpy.run_path(sys.argv[0], run_name="__main__")
    if sys.argv[:2] == ["robustcomp", "supernode"]:
        run_supernode(sys.argv[2:], python=str(Path(server, COMMANDS, _PYTHON)))
    return commands[sys.argv[0]]()


if __name__ == "__main__":
    try:
        code = _serve(sys.argv[1])
    except SystemExit as ended:
        code = ended.code
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code if isinstance(code, int) else int(code is not None))  # taking it all down would copy the shared pages
