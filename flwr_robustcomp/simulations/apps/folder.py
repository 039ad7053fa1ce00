"""A Flower app's folder: its manifest, its archive for a cluster, and the temporary copy in which it runs.

The files of an app's temporary copy: where they lie, and how they are reset and removed. Windows shapes this code. It deletes
no file that is open or read-only, and lets few users make symbolic links.
"""

from __future__ import annotations

import atexit
import filecmp
import gc
import hashlib
import importlib
import io
import logging
import os
import re
import shutil
import stat
import sys
import tempfile
import time
import warnings
import weakref
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass
from pathlib import Path

from flwr_robustcomp.component import flatten
from flwr_robustcomp.errors import ConfigurationError, did_you_mean, require
from flwr_robustcomp.simulations.scenario import RunConfig, load_toml
from flwr_robustcomp.simulations.scenario.flower_app import DESCRIBING, FlowerApp, app_entries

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


_COLLECT_SECONDS = 3.0

_DATA = re.compile(r"\.?(data|datasets?|.*cache)", re.IGNORECASE)
"""Matches an app's top-level data and cache folders. They survive between runs, so data is copied or downloaded once."""


@dataclass(frozen=True)
class Manifest:
    """What an app's ``pyproject.toml`` declares: its name, the import paths of ServerApp and ClientApp, and the run config."""

    name: str
    server: str
    client: str
    run_config: RunConfig


def read_manifest(folder: Path, overrides: RunConfig) -> Manifest:
    """Read an app's ``pyproject.toml``. As in `flwr run`, only declared keys can be overridden."""
    path = folder / "pyproject.toml"
    require(path.is_file(), "app", str(folder), "a folder with the pyproject.toml of a Flower app")
    entries, prefix = flatten(load_toml(path)), "tool.flwr.app.config."
    server, client = (entries.get(f"tool.flwr.app.components.{side}app") for side in ("server", "client"))
    if not isinstance(server, str) or not isinstance(client, str):
        raise ConfigurationError(f"{path} must name a serverapp and a clientapp under [tool.flwr.app.components]")
    config = {key.removeprefix(prefix): value for key, value in entries.items() if key.startswith(prefix)}
    for key in overrides:
        if key not in config and key not in DESCRIBING:
            hint = did_you_mean(key, config) or f", allowed: {', '.join(config) or 'none'}"
            raise ConfigurationError(f"run-config must set keys of the app's pyproject.toml, got {key!r}{hint}")
    return Manifest(str(entries.get("project.name", folder.name)), server, client, config | overrides)


def digest(folder: Path, ignore: Path | None = None) -> str:
    """Hash the names and contents of the app's files, except Markdown, logs, diffs and the file ``ignore``."""
    total = hashlib.sha256()
    for path in app_entries(folder):
        if path.is_file() and path != ignore and path.suffix not in (".md", ".log", ".out", ".diff"):
            with path.open("rb") as file:
                total.update(os.fsencode(path.relative_to(folder)) + hashlib.file_digest(file, "sha256").digest())
    return total.hexdigest()[:16]


def archive(folder: Path) -> bytes:
    """Return the app as ZIP bytes for a remote worker, including the contents of symlinked folders."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", strict_timestamps=False) as zipped:
        for entry in app_entries(folder):
            for path in (entry, *(app_entries(entry) if entry.is_symlink() and entry.is_dir() else ())):
                zipped.write(path, path.relative_to(folder))
    return buffer.getvalue()


class Workspace:
    """A temporary copy of a Flower app, made from its folder or from ZIP bytes. Runs use it one after another.

    ``folder`` is the copy, and ``temporary`` a folder that is deleted with it.
    """

    def __init__(self, origin: Path, shipped: bytes | None = None, sweep: str = "") -> None:
        temporary = Path(tempfile.mkdtemp(prefix=f"robustcomp-{sweep}")).resolve()
        self.temporary = temporary
        self._remove = weakref.finalize(self, remove_copy, temporary)
        self._pristine = temporary / "pristine"
        self.folder = make_folder(origin, temporary)
        if shipped is None:
            _copy(origin, self.folder)
        else:
            with zipfile.ZipFile(io.BytesIO(shipped)) as zipped:
                zipped.extractall(self.folder)
        self._pristine.mkdir()
        self._collected_at = time.process_time()
        for path in self._disposable():
            shutil.move(path, self._pristine)

    def _disposable(self) -> list[Path]:
        return [path for path in self.folder.iterdir() if not (path.is_dir() and _DATA.fullmatch(path.name))]

    @contextmanager
    def fresh(self) -> Iterator[None]:
        """Reset this copy of the app, except data folders, and make it importable. On exit, unload the app's modules."""
        if time.process_time() - self._collected_at > _COLLECT_SECONDS:
            gc.collect()  # dropped modules are reference cycles, and may hold whole models and data sets
            self._collected_at = time.process_time()
        restore(self.folder, self._disposable(), self._pristine)
        # An imported module of the same name, such as an installed copy, would be run in the app's place.
        sources = [*self.folder.glob("*.py"), *self.folder.glob("*/__init__.py"), *self.folder.glob("src/*/__init__.py")]
        names = {path.parent.name if path.stem == "__init__" else path.stem for path in sources}
        names -= {*sys.stdlib_module_names, "__main__", "flwr_robustcomp"}
        hidden = {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] in names}
        search_path, arguments = sys.path, sys.argv
        sys.path, sys.argv = [str(self.folder), str(self.folder / "src"), *map(os.path.abspath, sys.path)], sys.argv[:1]
        importlib.invalidate_caches()
        try:
            yield
        finally:
            close_logs(self.folder)
            packages = {name.partition(".")[0] for name in self.modules()}
            for name in [name for name in sys.modules if name.partition(".")[0] in packages]:
                del sys.modules[name]
            sys.modules.update(hidden)
            sys.path, sys.argv = search_path, arguments

    def modules(self) -> dict[str, Path]:
        """Return the app's imported modules, with their files relative to its folder."""
        files = {name: str(getattr(module, "__dict__", {}).get("__file__")) for name, module in list(sys.modules.items())}
        prefix = f"{self.folder}{os.sep}"
        return {name: Path(file.removeprefix(prefix)) for name, file in files.items() if file.startswith(prefix)}

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Within the context, work in the folder of the app's temporary copy, and silence output, logs and warnings."""
        level = logging.root.manager.disable
        logging.disable()
        try:
            with chdir(self.folder), redirect_stdout(_SINK), redirect_stderr(_SINK), warnings.catch_warnings(action="ignore"):
                yield
        finally:
            logging.disable(level)

    def remove(self) -> None:
        """Delete this temporary copy of the app."""
        self._remove()


# Stays open until exit: an app's logging handlers keep a reference to this stream.
_SINK = open(os.devnull, "w", encoding="utf-8")
atexit.register(_SINK.close)

_WORKSPACES: dict[tuple[str, str], Workspace] = {}


def workspace(app: FlowerApp, shipped: bytes | None = None, sweep: str = "") -> Workspace:
    """Return this process's temporary copy of an app. First use creates it, from the ZIP bytes ``shipped`` if given.

    A copy that is made for a named ``sweep`` can be deleted by another process, with `remove_workspaces_of`.
    """
    if (app.path, app.digest) not in _WORKSPACES or not _WORKSPACES[app.path, app.digest].folder.exists():
        _WORKSPACES[app.path, app.digest] = Workspace(Path(app.path), shipped, sweep)
    return _WORKSPACES[app.path, app.digest]


@atexit.register
def remove_workspaces() -> None:
    """Delete all temporary copies of apps that this process made."""
    while _WORKSPACES:
        _WORKSPACES.popitem()[1].remove()


def remove_workspaces_of(sweep: str) -> None:
    """Delete the temporary copies of apps that any process on this machine made for a sweep."""
    for folder in Path(tempfile.gettempdir()).glob(f"robustcomp-{sweep}*") if sweep else ():
        remove_copy(folder)


def _copy(origin: Path, folder: Path) -> None:
    for path in app_entries(origin):
        copy = folder / path.relative_to(origin)
        if path.is_file():
            copy_writable(path, copy)
        elif path.is_symlink():
            target = path.resolve()
            if target.is_relative_to(origin):
                target = folder / target.relative_to(origin)
            if not try_link(copy, target, is_folder=True):
                shutil.copytree(path, copy, copy_function=copy_writable)
        else:
            copy.mkdir()
