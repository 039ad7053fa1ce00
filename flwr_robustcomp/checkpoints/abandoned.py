"""The subfolders ``abandoned-N``, in which a rollback leaves the rounds that it takes back."""

from __future__ import annotations

import itertools
import re
import shutil
from collections.abc import Iterable
from pathlib import Path

from flwr_robustcomp._internal.files import PRIVATE_FOLDER, sync_folder
from flwr_robustcomp.checkpoints.history import HISTORY_FILE
from flwr_robustcomp.checkpoints.kept import copy_file, link_file
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE
from flwr_robustcomp.errors import ConfigurationError

__all__ = ["copy_aside", "root_of"]

_UNFINISHED = "abandoned.part"


def copy_aside(folder: Path, latest: Path, further: Iterable[Path]) -> Path:
    """Copy a folder's history, ``latest`` checkpoint and ``further`` files to a new subfolder, and return that.

    Files that are gone are passed over. The subfolder gets its name once it is whole.

    Raises `ConfigurationError` if it cannot be written; the folder is then as it was.
    """
    names = (folder / f"abandoned-{number}" for number in itertools.count(1))
    aside = next(name for name in names if not name.exists())
    copy = folder / _UNFINISHED
    shutil.rmtree(copy, ignore_errors=True)  # a crash has left it
    try:
        copy.mkdir(PRIVATE_FOLDER)
        if (folder / HISTORY_FILE).exists():
            copy_file(folder / HISTORY_FILE, copy / HISTORY_FILE)  # the only file that changes in place
        for name, path in ({CHECKPOINT_FILE: latest} | {path.name: path for path in further}).items():
            if path.exists():
                link_file(path, copy / name)
        sync_folder(copy)
        copy = copy.replace(aside)
        sync_folder(folder)
    except OSError as error:
        shutil.rmtree(copy, ignore_errors=True)
        raise ConfigurationError(f"folder must be writable, got {str(folder)!r}: {error.strerror}") from error
    return aside


def root_of(folder: Path) -> Path:
    """Return the resolved folder in which a run began: ``folder`` itself, unless that holds abandoned rounds."""
    root = folder.resolve()
    while re.fullmatch("abandoned-[0-9]+", root.name) and any(root.parent.glob("checkpoint.*")):
        root = root.parent
    return root
