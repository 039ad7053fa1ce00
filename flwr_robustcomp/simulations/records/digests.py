"""Digests of code and data, as ``BYTES:CONTENT``. The second part ignores comments and line ends."""

from __future__ import annotations

import ast
import contextlib
import functools
import hashlib
import os
import stat
import warnings
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from flwr_robustcomp.observers.records.schema import CellLine

__all__ = [
    "OUTDATED",
    "PACKAGE",
    "UNCHECKED",
    "UNKNOWN",
    "Stamp",
    "differing",
    "inputs_of",
    "newest_digests",
    "of_file",
    "of_files",
    "of_source",
    "stamp_of",
    "syntax",
]

OUTDATED = "it used an earlier version of "
"""Begins the warning of a run whose files had already changed when it ended."""

UNCHECKED = "it may be outdated, because another run with the same code no longer repeats"
"""The warning of a run that a sweep did not ask for, when it found others outdated."""

PACKAGE = "the package flwr_robustcomp"
"""The input that every run has. Its digest is ``VERSION:CONTENT``."""

UNKNOWN = "unknown:unknown"
"""Stands for a version of a file that cannot be read, or no longer."""

_TEXT = (".csv", ".json", ".toml", ".tsv", ".txt", ".yaml", ".yml")


class Stamp(NamedTuple):
    """A file's size and its times in nanoseconds, which tell its versions apart."""

    size: int
    modified: int
    changed: int


def differing(recorded: Mapping[str, str], present: Mapping[str, str]) -> list[str]:
    """Return the recorded names whose present digest is missing, or differs in the last part that both have."""
    names = []
    for name, digest in sorted(recorded.items()):
        shared_parts = zip(digest.split(":"), present.get(name, "").split(":"), strict=False)
        before, now = list(shared_parts)[-1]
        if before != now:
            names.append(name)
    return names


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
    parts = []
    for part in (0, 1):
        entries = (os.fsencode(name) + digest.split(":")[part].encode() for name, digest in digests.items())
        parts.append(_short(b"".join(entries)))
    return ":".join(parts)


@functools.cache
def of_source(source: bytes) -> str:
    """Return the digest of Python source. Its content is the syntax tree, without the empty fields that newer Pythons add."""
    words = []
    for node in syntax(source):
        words.append(type(node).__name__)
        for name, value in ast.iter_fields(node):
            if value is not None:
                entries = value if isinstance(value, list) else [value]
                words += [name if isinstance(entry, ast.AST) else f"{name}={entry!a}" for entry in entries]
    content = " ".join(words).encode() if words else source
    return f"{_short(source)}:{_short(content)}"


def syntax(source: bytes) -> list[ast.AST]:
    """Return all nodes of the syntax tree; none for a compiled extension, or for a fault that importing it reports."""
    try:
        with warnings.catch_warnings(action="ignore"):
            return list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError):
        return []


@functools.cache
def _of_version(file: Path, stamp: Stamp | None) -> str:
    if stamp is None:
        return UNKNOWN
    try:
        with file.open("rb") as stream:
            if file.suffix == ".py":
                return of_source(stream.read())
            exact = content = hashlib.file_digest(stream, "sha256")
            if file.suffix.lower() in _TEXT:
                content = hashlib.sha256()
                stream.seek(0)
                for line in stream:
                    content.update(line.rstrip(b"\r\n") + b"\n")
    except OSError:  # whatever needs the file says so
        return UNKNOWN
    return f"{exact.hexdigest()[:16]}:{content.hexdigest()[:16]}"


def _short(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]
