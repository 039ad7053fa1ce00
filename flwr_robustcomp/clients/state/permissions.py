"""Owner-only permissions for a node's files and folders."""

from __future__ import annotations

import contextlib
import stat
from pathlib import Path

__all__ = ["make_private"]


def make_private(path: Path) -> None:
    """Take all permissions from the group and from others. A link, and what it leads to, is the operator's and stays."""
    with contextlib.suppress(OSError):  # nothing is there yet, or the file system has no permissions
        mode = path.lstat().st_mode
        if mode & 0o077 and not stat.S_ISLNK(mode):
            path.chmod(mode & 0o700)
