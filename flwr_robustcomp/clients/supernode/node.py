"""The node's own process: Flower's SuperNode, the template of its current app, and the order of its messages."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from flwr_robustcomp.clients.supernode.launcher import COMMANDS, LOCK, SOCKET, write_command
from flwr_robustcomp.clients.supernode.template import FAB, FAILURE
from flwr_robustcomp.errors import printable
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.flower.commands import CLIENT_APP, SUPERNODE, hook_supernode, load_command, reason_to_stay_cold

if sys.platform != "win32":
    import fcntl


_PATIENCE = 600.0
"""Seconds that a message waits for the last one's process. One that takes longer to save its state counts as hung."""

_TEMPLATE_SCRIPT = """\
import sys
if __name__ == "__main__":
    if not sys.flags.safe_path:
        del sys.path[0]  # this folder
    from flwr_robustcomp.clients.supernode.template import main
    sys.exit(main(sys.argv[1]))
"""


def run_supernode(arguments: Sequence[str], *, python: str = sys.executable) -> NoReturn:
    """Run ``flower-supernode`` in this process, so that signals and the exit status are its own. ``python`` runs templates.

    Flower leaves its main loop after an error that it does not retry, and a failed heartbeat ends only its thread. Either
    would leave a process that is offline for good, which no supervisor restarts. So then the process ends with status 1.
    """
    sys.argv = [SUPERNODE, *arguments]
    command = load_command(SUPERNODE)
    if (scripts := sysconfig.get_path("scripts")) not in os.get_exec_path():  # a service does not activate its environment
        os.environ["PATH"] = os.pathsep.join([*os.get_exec_path(), scripts])
    with contextlib.ExitStack() as stack:
        reason = reason_to_stay_cold() if sys.platform == "linux" else f"forks need Linux, and this is {sys.platform}"
        if reason is None:
            try:
                node = stack.enter_context(contextlib.closing(WarmNode(python)))
            except OSError as error:
                reason = str(error)
        if reason is None:
            os.environ["PATH"] = os.pathsep.join([str(node.folder / COMMANDS), *os.get_exec_path()])
            hook_supernode(node.prepare, node.is_ready)
        else:
            _log_cold(reason)
        threading.excepthook = lambda failure: _fail(f"a thread has failed with {failure.exc_value!r}")
        try:
            command()
            why = "its connection to the SuperLink is lost"
        except Exception as error:  # noqa: BLE001 (Flower's other threads would keep the process alive)
            why = f"its main loop has failed with {error!r}"
    _fail(why)


def _fail(why: str) -> NoReturn:
    """End the process without waiting for Flower's threads. The node's other processes notice that, and end too."""
    LOG.error("robustcomp: the node ends, because %s. Start it again", printable(why, 300))
    os._exit(1)


def _log_cold(reason: str) -> None:
    LOG.warning("robustcomp: messages start cold, as under %s: %s", SUPERNODE, printable(reason, 300))


class WarmNode:
    """A folder that only this user can enter, and the template process that serves in it."""

    def __init__(self, python: str = sys.executable) -> None:
        self._python = python
        self._app: str | None = None
        self._template: subprocess.Popen[bytes] | None = None
        self._mutex = threading.Lock()  # Flower asks `is_ready` from another thread
        self._has_served = False
        self._location = tempfile.mkdtemp(prefix="robustcomp-node-")
        self._descriptor = os.open(self._location, os.O_RDONLY)
        # This path is short enough for a socket. And if a cleaner removes the folder, no other user can put one in its place.
        self.folder = Path(f"/proc/{os.getpid()}/fd/{self._descriptor}")
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_SH)  # systemd-tmpfiles spares a locked folder
            write_command(str(self.folder), CLIENT_APP)
            (self.folder / CLIENT_APP).write_text(_TEMPLATE_SCRIPT, encoding="utf-8")  # the name that `ps` shows
        except OSError:
            self.close()
            raise

    def prepare(self, fab_hash: str, fab: bytes) -> None:
        """Wait until the last message's process has ended, and start a template if the next message is for another app."""
        try:
            self._wait_for_last_process()
            with self._mutex:
                if fab_hash != self._app:
                    self._start_template(fab)
                elif self._template is not None and (self.folder / FAILURE).exists():  # from the last message's fork
                    _log_cold((self.folder / FAILURE).read_text(encoding="utf-8"))
                    self._stop_template()
        except OSError as error:  # the disk is full, or the folder is gone
            with self._mutex:
                if self._template is not None or fab_hash != self._app:
                    _log_cold(str(error))
                self._stop_template()
        self._app = fab_hash

    def is_ready(self) -> bool:
        """Whether a message can start: warm, or cold if the template has failed. False while the template imports."""
        with self._mutex:
            if self._template is None:
                return True
            if (status := self._template.poll()) is None:
                self._has_served = self._has_served or (self.folder / SOCKET).exists()
                return self._has_served
            failure = self.folder / FAILURE
            _log_cold(failure.read_text(encoding="utf-8") if failure.exists() else f"the template ended with status {status}")
            self._stop_template()
            return True

    def close(self) -> None:
        """End the template and its forks, and remove the folder."""
        with self._mutex:
            if self._template is not None and self._has_served:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    self._template.communicate(timeout=3)  # closes its input
            self._stop_template()
        os.close(self._descriptor)
        shutil.rmtree(self._location, ignore_errors=True)

    def _wait_for_last_process(self) -> None:
        """Flower replies before it saves the `Context`, so an earlier start could read the old one."""
        deadline = time.monotonic() + _PATIENCE
        with (self.folder / LOCK).open("wb") as lock:
            while time.monotonic() < deadline:
                with contextlib.suppress(BlockingIOError, PermissionError):
                    fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    return
                time.sleep(0.01)
        LOG.warning("robustcomp: the last message's process has not ended in %g s; its state may be lost", _PATIENCE)
        (self.folder / LOCK).unlink()

    def _start_template(self, fab: bytes) -> None:
        self._stop_template()
        self._has_served = False
        for name in (SOCKET, FAILURE):
            (self.folder / name).unlink(missing_ok=True)
        (self.folder / FAB).write_bytes(fab)
        command = [self._python, str(self.folder / CLIENT_APP), str(self.folder)]
        self._template = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)

    def _stop_template(self) -> None:
        template, self._template = self._template, None
        if template is not None:
            with template:
                template.kill()
