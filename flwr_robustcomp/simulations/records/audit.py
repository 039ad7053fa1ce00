"""An audit hook that notes which of the user's modules Python loads, and which files each of them reads and writes.

Notes are kept by module, not by run, because a module may read a file once and use it in every later run.
"""

from __future__ import annotations

import contextlib
import functools
import os
import stat
import sys
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, NamedTuple

__all__ = ["MODULES", "ModuleUse", "Stamp", "is_local", "stamp_of"]

_EVENTS = frozenset({"exec", "open", "os.listdir", "os.rename", "os.scandir"})
_WRITING = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_TRUNC
_PACKAGE = f"{Path(__file__).parents[2]}{os.sep}"
_SYSTEM = ("<", "/dev/", "/proc/", "/sys/", _PACKAGE, f"{Path(contextlib.__file__).parent}{os.sep}")
_READERS = ("flwr_robustcomp._internal.", "flwr_robustcomp.simulations.problems.", "flwr_robustcomp.roster")
"""The modules of this package that read data for their caller."""


class Stamp(NamedTuple):
    """A file's size and its times in nanoseconds, which tell its versions apart."""

    size: int
    modified: int
    changed: int


@dataclass
class ModuleUse:
    """A module's ``source`` when it was loaded, the ``code`` that ran if the hook saw it, and the paths that it has used."""

    source: bytes | None = None
    code: CodeType | None = None
    read: dict[Path, Stamp] = field(default_factory=dict)
    written: set[Path] = field(default_factory=set)
    listed: set[Path] = field(default_factory=set)


MODULES: defaultdict[Path, ModuleUse] = defaultdict(ModuleUse)
"""The notes of this process, by the module's absolute path."""


@functools.lru_cache(maxsize=4096)
def is_local(path: str) -> bool:
    """Whether a path is the user's, and not part of the system, of Python or of an installed library."""
    return not path.startswith(_SYSTEM) and not {"site-packages", "dist-packages"} & set(path.split(os.sep))


def stamp_of(file: Path) -> Stamp | None:
    """Return the stamp of a regular file, and None for any other path."""
    with contextlib.suppress(OSError, ValueError):
        status = file.stat()
        if stat.S_ISREG(status.st_mode):
            return Stamp(status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    return None


def _hook(event: str, arguments: tuple[Any, ...]) -> None:
    if event in _EVENTS:
        with contextlib.suppress(Exception):  # an error here would abort the caller's operation
            _note(event, arguments, sys._getframe(1))


def _note(event: str, arguments: tuple[Any, ...], frame: FrameType) -> None:
    target = arguments[1] if event == "os.rename" else arguments[0]
    if event == "exec":
        target = target.co_filename
    if isinstance(target, int) or not is_local(os.fsdecode(target or ".")):
        return
    path = Path(os.path.abspath(os.fsdecode(target or ".")))
    if event == "exec" and path.suffix == ".py":
        MODULES[path] = ModuleUse(path.read_bytes(), arguments[0])
        while frame.f_back and frame.f_code.co_filename.startswith("<frozen importlib"):
            frame = frame.f_back
    callers, is_script = _callers(frame)
    for module in callers:
        if event in ("os.listdir", "os.scandir"):
            module.listed.add(path)
        elif event == "os.rename" or (event == "open" and arguments[2] & _WRITING):
            if not is_script:  # which may prepare the data of its runs
                module.written.add(path)
        elif stamp := stamp_of(path):
            module.read[path] = stamp


def _callers(frame: FrameType | None) -> tuple[list[ModuleUse], bool]:
    """Return the user's modules on whose behalf a frame works, and whether neither an import nor this package called them."""
    callers: list[ModuleUse] = []
    while frame is not None:
        file = frame.f_code.co_filename
        name = frame.f_globals.get("__name__", "")
        is_ours = file.startswith(_PACKAGE) and not name.startswith(_READERS)
        if is_ours or file.startswith("<frozen importlib") or name == "linecache":
            return callers, False
        if is_local(file):
            callers.append(MODULES[Path(os.path.abspath(file))])
        frame = frame.f_back
    return callers, True


sys.addaudithook(_hook)  # on import, since a notebook may load its modules long before its first run
