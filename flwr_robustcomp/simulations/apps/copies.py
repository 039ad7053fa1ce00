"""The files of an app's temporary copy: where they lie, and how they are reset and removed.

Windows shapes this module. It deletes no file that is open or read-only, and lets few users make symbolic links.
"""

from __future__ import annotations

import filecmp
import gc
import logging
import os
import shutil
import stat
import warnings
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

__all__ = ["close_logs", "copy_writable", "make_folder", "remove_copy", "restore", "try_link"]

_BESIDE = "beside"
"""Name of the file in a temporary folder that names the app's parent folder, if the copy lies there."""


def try_link(link: Path, target: Path, *, is_folder: bool) -> bool:
    """Make a symbolic link, and return whether this system could."""
    with suppress(OSError):
        link.symlink_to(target, target_is_directory=is_folder)
    return link.is_symlink()


def make_folder(origin: Path, temporary: Path) -> Path:
    """Return an empty folder from which a path such as ``../data`` leads where it does from ``origin``.

    The folder lies under ``temporary``, among links to the siblings of ``origin`` and of its ancestors. On a system without
    links it lies beside ``origin``.
    """
    if not try_link(temporary / "link", origin, is_folder=True):
        with suppress(OSError):  # read-only, or absent on a cluster
            (temporary / _BESIDE).write_bytes(os.fsencode(origin.parent))
            folder = origin.parent / f".{temporary.name}"
            folder.mkdir(mode=0o700)
            return folder
    real = Path(origin.anchor)
    mirrored = temporary / "root"
    for part in origin.parts[1:]:
        (mirrored / part).mkdir(parents=True)
        with suppress(OSError):  # unreadable, or absent on a cluster
            for neighbour in real.iterdir():
                if neighbour.name != part:
                    try_link(mirrored / neighbour.name, neighbour, is_folder=os.path.isdir(neighbour))
        real /= part
        mirrored /= part
    return mirrored


def remove_copy(temporary: Path) -> None:
    """Delete a temporary folder and the copy that `make_folder` made for it, as far as possible."""
    folders = [temporary]
    with suppress(OSError):
        folders.append(Path(os.fsdecode((temporary / _BESIDE).read_bytes()), f".{temporary.name}"))
    _delete(folders)


def copy_writable(source: Path | str, target: Path | str) -> None:
    """Copy a file, and let its owner change the copy, as in an app that Flower installs."""
    shutil.copy(source, target)
    os.chmod(target, os.stat(target).st_mode | stat.S_IWUSR)


def restore(folder: Path, used: Sequence[Path], pristine: Path) -> None:
    """Replace the entries ``used`` of a folder by those of ``pristine``. A file that stays open is overwritten or emptied."""
    _delete(used)
    for path in _files_in(used):
        if not (pristine / path.relative_to(folder)).exists():
            path.write_bytes(b"")
    shutil.copytree(pristine, folder, symlinks=True, dirs_exist_ok=True, copy_function=_copy_if_changed)


def close_logs(folder: Path) -> None:
    """Close and remove the logging handlers that write into a folder. Loggers outlive the modules that set them up."""
    for logger in (logging.root, *logging.root.manager.loggerDict.values()):
        if not isinstance(logger, logging.Logger):
            continue
        for handler in list(logger.handlers):
            if isinstance(handler, logging.FileHandler) and Path(handler.baseFilename).is_relative_to(folder):
                logger.removeHandler(handler)
                handler.close()


def _copy_if_changed(source: str, target: str) -> None:
    if not os.path.exists(target) or not filecmp.cmp(source, target):
        shutil.copy2(source, target)


def _files_in(paths: Sequence[Path]) -> list[Path]:
    """Return the files at or below these paths, without following a link."""
    files = []
    for path in paths:
        with suppress(OSError):
            if path.resolve() != path.parent.resolve() / path.name:  # also true of Windows' junctions
                continue
            if path.is_dir():
                files += _files_in(list(path.iterdir()))
            elif path.is_file():
                files.append(path)
    return files


def _delete(paths: Sequence[Path]) -> None:
    """Delete files and folders, except those that stay open."""
    _try_deleting(paths)
    if remaining := _files_in(paths):
        with warnings.catch_warnings(action="ignore", category=ResourceWarning):
            gc.collect()  # closes the files of the app's dropped modules
        for path in remaining:
            with suppress(OSError):
                path.chmod(stat.S_IRUSR | stat.S_IWUSR)
        _try_deleting(paths)


def _try_deleting(paths: Sequence[Path]) -> None:
    for path in paths:
        try:
            path.unlink()
        except OSError:
            shutil.rmtree(path, ignore_errors=True)
