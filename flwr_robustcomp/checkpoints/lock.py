"""An operating system lock on the checkpoint folder, released when the process dies."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from filelock import lock_descriptor

from flwr_robustcomp._internal.files import PRIVATE_FILE, PRIVATE_FOLDER, open_own
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.wire.flower import LOG

LOCK_FILE = "checkpoint.lock"
"""Name of the lock file in a checkpoint's folder. It holds the id of the locking process."""

_ENDING = 60.0
"""Seconds to wait for a stopped ServerApp. It may notice that only at its next heartbeat, which comes every half minute."""


@contextmanager
def locked(folder: Path, *, wait: bool = False) -> Iterator[None]:
    """Lock a folder for the duration of the block, creating it if needed. A lock file left by a killed run is harmless.

    Raises `ConfigurationError` if another run, in any process, holds the lock, or the folder is not writable. With
    ``wait``, a ServerApp that has been stopped first gets the time to notice that, and to end.
    """
    try:
        folder.mkdir(PRIVATE_FOLDER, parents=True, exist_ok=True)
        file = _take(folder, time.monotonic() + _ENDING * wait)
    except OSError as error:
        raise ConfigurationError(f"checkpoint must be a writable folder, got {str(folder)!r}: {error.strerror}") from error
    with file:
        try:
            yield
        finally:
            # Delete before unlocking, or it could be the next run's file. Windows deletes no open file, so not that one either.
            if sys.platform == "win32":
                file.close()
            with contextlib.suppress(OSError):
                (folder / LOCK_FILE).unlink()


def _take(folder: Path, deadline: float) -> BinaryIO:
    path = folder / LOCK_FILE
    while True:
        file = open_own(path, mode=PRIVATE_FILE)
        try:
            try:
                while not _lock(file):
                    if time.monotonic() >= deadline:
                        raise ConfigurationError(
                            f"checkpoint must be used by one run at a time, got {str(folder)!r} in use by {_owner(file)}"
                        )
                    time.sleep(0.1)
            except OSError as error:
                LOG.warning("This file system has no locks (%s): see to it that no other run uses %s", error.strerror, folder)
                return file
            # A run that ended between our two steps has removed the file that we hold.
            with contextlib.suppress(FileNotFoundError):
                if os.path.samestat(os.fstat(file.fileno()), path.lstat()):
                    file.truncate(0)
                    file.write(str(os.getpid()).encode())
                    return file
        except BaseException:
            file.close()
            raise
        file.close()


def _owner(file: BinaryIO) -> str:
    try:
        return f"process {int(file.read(20))}"
    except (OSError, ValueError):  # Windows lets only the holder read a locked file
        return "another process"


def _lock(file: BinaryIO) -> bool:
    """Try to lock an open file. Unlike ``FileLock``, this never falls back to a marker file that outlives a killed run."""
    return lock_descriptor(file.fileno(), blocking=False)
