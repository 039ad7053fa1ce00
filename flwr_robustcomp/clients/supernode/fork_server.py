"""A server that forks itself for each `launcher`, so that a command starts with its imports done. Linux only."""

from __future__ import annotations

import contextlib
import gc
import json
import os
import select
import shutil
import signal
import socket
import sys
import time
from collections.abc import Iterable

from flwr_robustcomp._internal.lazy import torch_is_loaded
from flwr_robustcomp.clients.supernode.launcher import SOCKET
from flwr_robustcomp.randomness import Sampler, reseed_global_generators, sampler_state, set_global_random_state

_GRACE = 2.0
"""Seconds between SIGTERM and SIGKILL for the forks of a server that ends."""

_LONGEST_REQUEST = 1 << 20


def serve(folder: str) -> None:
    """Serve on a socket in a private folder. Return only in a fork, whose `sys.argv` is the command that it must run.

    The server lives as long as its standard input, a pipe from its owner. Then it ends its forks. If ``folder`` is a link
    that has gone with the owner, as one in ``/proc`` does, it also removes the real folder.
    """
    gc.collect()
    generators = [value for value in gc.get_objects() if type(value) is Sampler]
    gc.freeze()  # a collection would write to the pages that forks share
    request, streams = _Server(folder).run()
    os.setsid()  # Ctrl-C must arrive once, through the launcher
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    command, environment, cwd = json.loads(request)
    sys.argv = command
    os.environ.update(environment)  # what libraries have set at their import stays
    os.chdir(cwd)
    _reseed(generators)


def _reseed(generators: Iterable[Sampler]) -> None:
    """Seed Python's generators, NumPy's and torch's from the operating system. A copied state would repeat privacy noise."""
    for generator in generators:
        generator.setstate(Sampler().getstate())
    if torch_is_loaded():
        reseed_global_generators()
        return
    *keys, position = Sampler().getstate()[1]  # Python and NumPy use the same Mersenne Twister
    set_global_random_state(sampler_state(Sampler()) | {"numpy": ["MT19937", keys, position, 0, 0.0]})


def _is_own_user(connection: socket.socket) -> bool:
    _, user, _ = memoryview(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)).cast("I")
    return user == os.geteuid()


def _signal_group(pid: int, number: int) -> None:
    """Signal a fork with its children, or alone if it has no process group yet."""
    try:
        os.killpg(pid, number)
    except ProcessLookupError:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


class _Server:
    """The listening socket, and each living fork's connection to its launcher."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._location = os.path.realpath(folder)
        self._forks: dict[int, socket.socket] = {}
        self._wakeups, self._waker = socket.socketpair()
        self._waker.setblocking(False)
        signal.set_wakeup_fd(self._waker.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        unfinished = os.path.join(folder, "new")
        self._listener.bind(unfinished)
        self._listener.listen()
        os.rename(unfinished, os.path.join(folder, SOCKET))  # a socket that exists is ready

    def run(self) -> tuple[bytes, list[int]]:
        """Serve; in each fork, return the launcher's request and standard streams."""
        while True:
            readable, _, _ = select.select([sys.stdin, self._wakeups, self._listener, *self._forks.values()], [], [])
            if sys.stdin in readable:
                self._shut_down()
            for pid in [pid for pid, connection in self._forks.items() if connection in readable]:  # its launcher was killed
                _signal_group(pid, signal.SIGKILL)
                self._forks.pop(pid).close()
            if self._wakeups in readable:
                self._wakeups.recv(4096)
                self._reap()
            if self._listener in readable and (accepted := self._accept()) is not None:
                self._close_in_fork()
                return accepted

    def _accept(self) -> tuple[bytes, list[int]] | None:
        """Fork for a launcher; return its request in the fork, and None in the server."""
        connection, _ = self._listener.accept()
        request = b""
        streams: list[int] = []
        with contextlib.suppress(OSError):
            if _is_own_user(connection):
                request, streams, _, _ = socket.recv_fds(connection, _LONGEST_REQUEST, 3)
        if not request:
            connection.close()
            return None
        pid = os.fork()
        self._forks[pid] = connection
        if pid == 0:
            return request, streams
        for stream in streams:
            os.close(stream)
        with contextlib.suppress(OSError):
            connection.send(str(pid).encode())
        return None

    def _close_in_fork(self) -> None:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for endpoint in (self._wakeups, self._waker, self._listener, *self._forks.values()):
            endpoint.close()

    def _reap(self) -> None:
        """Send the exit status of each fork that has ended to its launcher."""
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                pid, status = ended
                if pid in self._forks:
                    with self._forks.pop(pid) as connection, contextlib.suppress(OSError):
                        connection.send(str(os.waitstatus_to_exitcode(status)).encode())

    def _shut_down(self) -> None:
        groups = list(self._forks)
        for pid in groups:
            _signal_group(pid, signal.SIGTERM)
        deadline = time.monotonic() + _GRACE
        while self._forks and time.monotonic() < deadline:
            time.sleep(0.02)
            self._reap()
        for pid in groups:
            _signal_group(pid, signal.SIGKILL)
        if not os.path.exists(self._folder):  # a living owner may still need it
            shutil.rmtree(self._location, ignore_errors=True)
        os._exit(0)
