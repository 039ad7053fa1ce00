"""A command that runs in a fork server's fork: it passes on its arguments, environment, streams, signals and exit status.

This file runs as a script for each message, so it imports only the standard library. Usage: ``launcher.py FOLDER COMMAND ...``.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import signal
import socket
import sys
from collections.abc import Mapping, Sequence

if sys.platform != "win32":
    import fcntl


COMMANDS, LOCK, SOCKET = "bin", "busy", "socket"
"""Names in a fork server's folder: the commands for ``PATH``, the file that a message's process locks, and the socket."""

_PASSED_ON = ("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2")


def write_command(folder: str, command: str) -> str:
    """Write a script that launches a command through the fork server in a folder; return its path."""
    path = os.path.join(folder, COMMANDS, command)
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with open(path, "wb") as script:
        script.write(os.fsencode(f'#!/bin/sh\nexec {shlex.join([sys.executable, "-IS", __file__, folder, command])} "$@"\n'))
    os.chmod(path, 0o700)
    if not os.access(path, os.X_OK):
        raise PermissionError(f"no program may run in {os.path.realpath(folder)}; set TMPDIR to another folder")
    return path


def hold_lock(folder: str) -> None:
    """Hold a shared lock until this process ends. It survives an exec, and the process's children do not inherit it."""
    descriptor = os.open(os.path.join(folder, LOCK), os.O_RDWR | os.O_CREAT, 0o600)
    os.set_inheritable(descriptor, True)
    fcntl.lockf(descriptor, fcntl.LOCK_SH)


def request_fork(
    folder: str, command: Sequence[str], environment: Mapping[str, str], cwd: str, streams: Sequence[int]
) -> tuple[socket.socket, int]:
    """Return a connection and a fork's process id. The exit status arrives on the connection, and closing it kills the fork."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        connection.connect(os.path.join(folder, SOCKET))
        socket.send_fds(connection, [json.dumps([list(command), dict(environment), cwd]).encode()], streams)
        if not (pid := connection.recv(64)):
            raise ConnectionResetError("the template gave no process")
    except OSError:
        connection.close()
        raise
    return connection, int(pid)


def _run_cold(folder: str, command: list[str]) -> None:
    """Replace this process with the command that Flower installed."""
    commands = os.path.join(folder, COMMANDS)
    os.environ["PATH"] = os.pathsep.join(entry for entry in os.get_exec_path() if entry != commands)
    os.execvp(command[0], command)


def _launch(folder: str, command: list[str]) -> int:
    """Run a command in a fork, or else cold; return its exit status, which is negative for a signal."""
    signals = [signal.Signals[name] for name in _PASSED_ON]
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)  # until there is a process to pass them to
    try:
        hold_lock(folder)
        connection, pid = request_fork(folder, command, os.environ, os.getcwd(), [0, 1, 2])
    except OSError as error:
        if not isinstance(error, FileNotFoundError | ConnectionRefusedError):  # the node reports a missing template
            print(f"robustcomp: this message starts cold: {error}", file=sys.stderr, flush=True)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        _run_cold(folder, command)
        raise

    def pass_on(number: int, _: object) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)

    for number in signals:
        signal.signal(number, pass_on)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    return int(connection.recv(64) or 1)  # a template that was killed reports nothing


if __name__ == "__main__":
    _status = _launch(sys.argv[1], sys.argv[2:])
    if _status < 0:
        with contextlib.suppress(OSError):  # SIGKILL has no handler to reset
            signal.signal(-_status, signal.SIG_DFL)
        signal.raise_signal(-_status)
    sys.exit(_status)
