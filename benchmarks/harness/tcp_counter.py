"""A TCP relay that counts bytes and can limit their rate and delay them. Without a delay the kernel moves them.

Linux only. `benchmarks.harness.deployment.relay` knows more of what passes, but takes seconds for hundreds of megabytes.
"""

from __future__ import annotations

import contextlib
import fcntl
import math
import os
import queue
import socket
import threading
import time
from types import TracebackType
from typing import Self

__all__ = ["TcpCounter"]

_PIPE = 1 << 20
_BURST = 0.02
"""Seconds of traffic that an idle link passes at once. This also makes up for a thread that wakes late."""


class TcpCounter:
    """Pass connections on to a port of the loopback interface; use as a context manager.

    Parameters
    ----------
    upstream : int
        The port.
    mbit_per_second : float
        The limit in each direction, for all connections together.
    latency : float
        Seconds that bytes take in each direction, beyond their time on the link.

    Attributes
    ----------
    port : int
        Where it listens.
    up, down : int
        Bytes so far towards that port and back, without TCP's and IP's own headers.
    """

    def __init__(self, upstream: int, mbit_per_second: float = math.inf, latency: float = 0.0) -> None:
        self._latency = latency
        self._bytes_per_second = mbit_per_second * 1e6 / 8
        self._busy_until = {"up": 0.0, "down": 0.0}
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
        time.sleep(2 * self._latency)  # TCP's handshake
        with near, contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self._upstream)) as far:
            back = threading.Thread(target=self._pass, args=(far, near, "down"), daemon=True)
            back.start()
            self._pass(near, far, "up")
            back.join()

    def _pass(self, source: socket.socket, sink: socket.socket, direction: str) -> None:
        """Move bytes until one end is closed, which closes the other."""
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # or the relay would delay short messages
            (self._delay if self._latency else self._splice)(source, sink, direction)
        for one in (source, sink):
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)

    def _splice(self, source: socket.socket, sink: socket.socket, direction: str) -> None:
        reading, writing = os.pipe()
        try:
            fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, _PIPE)
            while moved := os.splice(source.fileno(), writing, self._chunk):
                self._occupy(direction, moved)
                while moved:
                    moved -= os.splice(reading, sink.fileno(), moved)
        finally:
            os.close(reading)
            os.close(writing)

    def _delay(self, source: socket.socket, sink: socket.socket, direction: str) -> None:
        under_way: queue.SimpleQueue[tuple[float, bytes] | None] = queue.SimpleQueue()

        def deliver() -> None:
            with contextlib.suppress(OSError):
                for due, data in iter(under_way.get, None):
                    time.sleep(max(0.0, due - time.monotonic()))
                    sink.sendall(data)

        delivering = threading.Thread(target=deliver, daemon=True)
        delivering.start()
        try:
            while data := source.recv(self._chunk):
                self._occupy(direction, len(data))
                under_way.put((time.monotonic() + self._latency, data))
        finally:
            under_way.put(None)
            delivering.join()

    @property
    def _chunk(self) -> int:
        return math.ceil(min(_PIPE, _BURST * self._bytes_per_second))

    def _occupy(self, direction: str, size: int) -> None:
        """Count bytes, and wait until the link has carried them."""
        with self._lock:
            setattr(self, direction, getattr(self, direction) + size)
            start = max(self._busy_until[direction], time.monotonic() - _BURST)
            due = self._busy_until[direction] = start + size / self._bytes_per_second
        time.sleep(max(0.0, due - time.monotonic()))
