"""The live page of a folder, served on loopback."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Thread

from flwr_robustcomp.observers.watch.server import WatchServer
from flwr_robustcomp.observers.watch.watched import Watched


@contextmanager
def serving(folder: Path) -> Iterator[WatchServer]:
    with WatchServer(Watched(folder)) as server:
        thread = Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
