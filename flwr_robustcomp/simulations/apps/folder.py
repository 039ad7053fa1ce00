"""A Flower app's folder: read its manifest, archive it for a cluster, and run it in a temporary copy."""

from __future__ import annotations

import atexit
import gc
import hashlib
import importlib
import io
import logging
import os
import re
import shutil
import sys
import tempfile
import time
import warnings
import weakref
import zipfile
from collections.abc import Iterator
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from pathlib import Path

from flwr_robustcomp.component import flatten
from flwr_robustcomp.errors import ConfigurationError, did_you_mean, require
from flwr_robustcomp.simulations.apps.copies import close_logs, copy_writable, make_folder, remove_copy, restore, try_link
from flwr_robustcomp.simulations.scenario import RunConfig, load_toml
from flwr_robustcomp.simulations.scenario.flower_app import DESCRIBING, FlowerApp, app_entries

__all__ = [
    "Manifest",
    "Workspace",
    "archive",
    "digest",
    "read_manifest",
    "remove_workspaces",
    "remove_workspaces_of",
    "workspace",
]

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
