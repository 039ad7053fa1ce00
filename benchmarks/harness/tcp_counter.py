"""A relay that counts the bytes of TCP connections and reads none of them: the kernel moves them from socket to socket.

Linux only. `tests.deployment.relay` knows more of what passes, but takes seconds for hundreds of megabytes.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
import threading
from types import TracebackType
from typing import Self

__all__ = ["TcpCounter"]

_PIPE = 1 << 20


class TcpCounter:
    """Pass connections on to a port of the loopback interface; use as a context manager.

    Attributes
    ----------
    port : int
        Where it listens.
    up, down : int
        Bytes so far towards that port and back, without TCP's and IP's own headers.
    """

    def __init__(self, upstream: int) -> None:
        self.up = self.down = 0
        self._upstream = upstream
        self._listening = socket.create_server(("127.0.0.1", 0))
        self.port = int(self._listening.getsockname()[1])
        self._lock = threading.Lock()

    def __enter__(self) -> Self:
        """Begin to take connections."""
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        """Take no more connections; an open one ends when either end closes it."""
        with contextlib.suppress(OSError):
            self._listening.shutdown(socket.SHUT_RDWR)  # wakes the thread that accepts
        self._listening.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._listening.accept()
                threading.Thread(target=self._relay, args=(near,), daemon=True).start()

    def _relay(self, near: socket.socket) -> None:
        with near, contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self._upstream)) as far:
            back = threading.Thread(target=self._pass, args=(far, near, "down"), daemon=True)
            back.start()
            self._pass(near, far, "up")
            back.join()

    def _pass(self, source: socket.socket, sink: socket.socket, direction: str) -> None:
        """Move bytes until one end is closed, which closes the other."""
        reading, writing = os.pipe()
        fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, _PIPE)
        try:
            while moved := os.splice(source.fileno(), writing, _PIPE):
                with self._lock:
                    setattr(self, direction, getattr(self, direction) + moved)
                while moved:
                    moved -= os.splice(reading, sink.fileno(), moved)
        except OSError:
            pass
        finally:
            os.close(reading)
            os.close(writing)
            for one in (source, sink):
                with contextlib.suppress(OSError):
                    one.shutdown(socket.SHUT_RDWR)
