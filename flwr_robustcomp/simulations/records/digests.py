"""Digests of the bytes of a run's code and data, and their comparison with those in a folder's index."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import stat
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from flwr_robustcomp.observers.records.schema import CellLine

OUTDATED = "it used an earlier version of "
"""Begins the warning of a run whose files had already changed when it ended."""

UNCHECKED = "it may be outdated, because another run with the same code no longer repeats"
"""The warning of a run that a sweep did not ask for, when it found others outdated."""

PACKAGE = "the package flwr_robustcomp"
"""The input that every run has. Its digest is ``VERSION:SOURCE``."""

UNKNOWN = "unknown"
"""Stands for a version of a file that cannot be read, or no longer."""

_DIGITS = 16


class Stamp(NamedTuple):
    """A file's size and its times in nanoseconds, which tell its versions apart."""

    size: int
    modified: int
    changed: int


def differing(recorded: Mapping[str, str], present: Mapping[str, str]) -> list[str]:
    """Return the recorded names whose present digest is missing or differs."""
    return [name for name, digest in sorted(recorded.items()) if present.get(name) != digest]


def inputs_of(line: CellLine) -> dict[str, str]:
    """Return the digests of a run's inputs. If a simulation's record does not say which package ran it, an earlier one did."""
    return {} if line.deployment else {PACKAGE: UNKNOWN, **(line.inputs or {})}


def newest_digests(index: Iterable[CellLine]) -> dict[str, str]:
    """Return each file's latest digest in a folder's index."""
    newest: dict[str, str] = {}
    for line in index:
        if not any(warning.startswith((OUTDATED, UNCHECKED)) for warning in line.warnings):
            newest |= inputs_of(line)
    return newest


def stamp_of(file: Path) -> Stamp | None:
    """Return the stamp of a regular file, and None for any other path."""
    with contextlib.suppress(OSError, ValueError):
        status = file.stat()
        if stat.S_ISREG(status.st_mode):
            return Stamp(status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    return None


def of_file(file: Path) -> str:
    """Return the digest of a file."""
    return _of_version(file, stamp_of(file))


def of_files(digests: Mapping[str, str]) -> str:
    """Combine the digests of files with their names, in the given order."""
    return of_bytes(b"".join(os.fsencode(name) + digest.encode() for name, digest in digests.items()))


def of_bytes(data: bytes) -> str:
    """Return the digest of a file's content."""
    return hashlib.sha256(data).hexdigest()[:_DIGITS]


@functools.cache
def _of_version(file: Path, stamp: Stamp | None) -> str:
    if stamp is None:
        return UNKNOWN
    try:
        with file.open("rb") as stream:
            return hashlib.file_digest(stream, "sha256").hexdigest()[:_DIGITS]
    except OSError:  # whatever needs the file says so
        return UNKNOWN
