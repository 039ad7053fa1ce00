"""Whether a run's process lives, told by a file lock that the operating system releases however the process ends."""

from __future__ import annotations

import contextlib
import hashlib
import time
import uuid
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from filelock import lock_descriptor

from flwr_robustcomp._internal.files import open_own, open_regular
from flwr_robustcomp.observers.records.record import writing

__all__ = ["SIMULATIONS", "Presence", "is_present", "simulating"]

SIMULATIONS = ""
"""The key under which a command that simulates is present for all its runs."""

_PROBE_SECONDS = 0.02
"""Another reader's look at a lock is over after this time."""


class Presence:
    """A lock in a folder of records, which says that the run ``key`` goes on until this object is closed or gone."""

    def __init__(self, folder: Path, key: str) -> None:
        for path in _locks(folder, key):  # of killed runs
            with contextlib.suppress(OSError):
                if not _is_locked(path):
                    path.unlink()
        path = folder / f"{_stem(key)}-{uuid.uuid4().hex}.lock"
        file = open_own(path)
        self.close = weakref.finalize(self, _release, file, path)
        with contextlib.suppress(OSError):  # a file system without locks, which readers notice too
            lock_descriptor(file.fileno())

    def __reduce__(self) -> tuple[type[None], tuple[()]]:
        """Return None for a copy, since the lock belongs to this process."""
        return type(None), ()


@contextlib.contextmanager
def simulating(folder: Path) -> Iterator[None]:
    """Show the folder's unfinished simulations as running during the block."""
    with writing(folder):
        presence = Presence(folder, SIMULATIONS)
    with contextlib.closing(presence):
        yield


def is_present(folder: Path, key: str) -> bool | None:
    """Whether a process holds a `Presence` of a run; None if the file system cannot tell."""
    try:
        return any(map(_is_locked, _locks(folder, key)))
    except OSError:
        return None


def _is_locked(path: Path) -> bool:
    with contextlib.suppress(FileNotFoundError), open_regular(path) as file:
        if not lock_descriptor(file.fileno(), blocking=False):
            time.sleep(_PROBE_SECONDS)
            return not lock_descriptor(file.fileno(), blocking=False)
    return False


def _locks(folder: Path, key: str) -> list[Path]:
    return list(folder.glob(f"{_stem(key)}-*.lock"))


def _stem(key: str) -> str:
    return f".running-{hashlib.sha256(key.encode()).hexdigest()[:12]}"


def _release(file: BinaryIO, path: Path) -> None:
    file.close()
    with contextlib.suppress(OSError):
        path.unlink()
