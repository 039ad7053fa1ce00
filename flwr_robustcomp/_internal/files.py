"""Safe file access in untrusted folders: a symbolic link at a file's name is never written through, and pipes never block.

An archive or a repository can contain a symbolic link that would redirect this package's output to any path.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, cast

# Flags that a platform lacks become 0: Windows has neither of the first two, and only Windows has the third.
_NO_FOLLOW: int = getattr(os, "O_NOFOLLOW", 0)
_NO_WAIT: int = getattr(os, "O_NONBLOCK", 0)
_AS_IT_IS: int = getattr(os, "O_BINARY", 0)

_CANNOT_SYNC = (errno.EINVAL, errno.EBADF, errno.ENOTSUP, errno.ENOSYS)
"""How the shared folders of virtual machines and some network file systems answer ``fsync`` on a directory."""

PRIVATE_FILE = 0o600
PRIVATE_FOLDER = 0o700


@contextmanager
def replacing(path: Path, *, mode: int = 0o666) -> Iterator[BinaryIO]:
    """Write a file atomically: yield a new sibling file with the suffix ``.part``, and rename it to ``path`` on exit.

    ``mode`` holds the permission bits, before the umask. A link or pipe at either name is replaced, never followed. If the
    block raises, ``path`` is unchanged and the temporary file is removed. Raises OSError if the file cannot be written.
    """
    temporary = path.with_suffix(".part")
    temporary.unlink(missing_ok=True)
    try:
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | _NO_FOLLOW | _AS_IT_IS, mode)
        with os.fdopen(descriptor, "wb") as file:
            yield file
        _replace(temporary, path)
    except BaseException:
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise


def replace_file(path: Path, data: bytes) -> None:
    """Atomically replace a file's content with ``data``; see `replacing`."""
    with replacing(path) as file:
        file.write(data)


def files_below(top: Path, *, skip_beside: str = "") -> Iterator[Path]:
    """Yield the visible files in a folder at any depth, in order and through links; skip folders with a file of some name."""
    visited = set()
    for folder, below, names in os.walk(top, followlinks=True):
        if skip_beside in names or os.path.realpath(folder) in visited:
            below.clear()
            continue
        visited.add(os.path.realpath(folder))
        below[:] = sorted(name for name in below if not name.startswith("."))
        yield from filter(os.path.isfile, (Path(folder, name) for name in sorted(names) if not name.startswith(".")))


def make_private(path: Path) -> None:
    """Take all permissions from the group and from others. A link, and what it leads to, is the operator's and stays."""
    with contextlib.suppress(OSError):  # nothing is there yet, or the file system has no permissions
        mode = path.lstat().st_mode
        if mode & 0o077 and not stat.S_ISLNK(mode):
            path.chmod(mode & 0o700)


def sync_folder(path: Path) -> None:
    """Make the names in a folder survive a power cut, where its file system can."""
    with contextlib.suppress(PermissionError):  # Windows cannot open a folder
        folder = os.open(path, os.O_RDONLY)
        try:
            os.fsync(folder)
        except OSError as error:
            if error.errno not in _CANNOT_SYNC:
                raise
        finally:
            os.close(folder)


def open_own(path: Path, *, append: bool = False, mode: int = 0o666) -> BinaryIO:
    """Open or create a regular file for unbuffered in-place reading and writing, or only for appending.

    ``mode`` holds the permission bits of a new file, before the umask.

    Raises OSError if it cannot be opened or is a link, a pipe or a device; ``strerror`` says which.
    """
    with contextlib.suppress(FileNotFoundError):
        _check(path, path.lstat().st_mode)
    flags = (os.O_WRONLY | os.O_APPEND if append else os.O_RDWR) | os.O_CREAT
    # The flags and the check after opening guard against a link or pipe that is swapped in meanwhile.
    return _opened(path, flags | _NO_FOLLOW, "ab" if append else "r+b", permissions=mode)


def open_regular(path: Path) -> BinaryIO:
    """Open a regular file for reading. Raise OSError immediately for a pipe or a device, which could block forever."""
    return _opened(path, os.O_RDONLY, "rb", buffering=-1)


def foreign_link(target: Path, folder: Path) -> Path | None:
    """Return the first symbolic link on the path to ``target`` that lies inside the untrusted ``folder``, or None.

    Links outside the folder, and the folder itself if it is a link, belong to the user and are trusted.
    """
    inside = folder.resolve()
    for path in reversed([target, *target.parents]):
        if path.is_symlink() and path.parent.resolve().is_relative_to(inside):
            return path
    return None


def _replace(source: Path, target: Path) -> None:
    """Rename ``source`` over ``target``. Retry on Windows, which refuses while a virus scanner or backup has either open."""
    for pause in (0.01, 0.1, 0.5, 1.0, 3.0):
        try:
            source.replace(target)
            return
        except PermissionError as error:
            if not hasattr(error, "winerror"):
                raise
            time.sleep(pause)
    source.replace(target)


def _opened(path: Path, flags: int, mode: str, buffering: int = 0, permissions: int = 0o666) -> BinaryIO:
    descriptor = os.open(path, flags | _NO_WAIT | _AS_IT_IS, permissions)
    try:
        _check(path, os.fstat(descriptor).st_mode)
        return cast(BinaryIO, os.fdopen(descriptor, mode, buffering=buffering))
    except BaseException:
        os.close(descriptor)
        raise


def _check(path: Path, mode: int) -> None:
    if not stat.S_ISREG(mode):
        kind = "a link" if stat.S_ISLNK(mode) else "a folder" if stat.S_ISDIR(mode) else "a pipe or a device"
        raise OSError(errno.ELOOP if stat.S_ISLNK(mode) else errno.EINVAL, f"{path.name} must be a file of its own, got {kind}")
