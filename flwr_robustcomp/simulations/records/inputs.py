"""The user's files on which a scenario's result depends: its own modules, the files that they read, and its data."""

from __future__ import annotations

import functools
import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from flwr_robustcomp._internal.files import files_below
from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.component import Component, flatten
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.simulations.problems.sources import data_files
from flwr_robustcomp.simulations.records import digests
from flwr_robustcomp.simulations.records.audit import MODULES, ModuleUse, Stamp, is_local, stamp_of
from flwr_robustcomp.simulations.records.modules import Module, loaded_digest, modules_of
from flwr_robustcomp.simulations.records.provenance import RUNS_FILE
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import forget_problems

__all__ = ["Inputs", "RunFiles", "checked_files"]

Inputs = dict[str, str]
"""The digest of each file, folder or ``folder/*.suffix``, by a name that stays the same if the project moves."""

_IMPORT_PATH = re.compile(r"(?:^|\+)\s*([^\W\d][\w.]*):[^\W\d]")
_PATH_SETTINGS = ("data_dir", "roster", "weights")
_NO_DATA = (".py", ".pyc", ".toml", ".md", ".log")

_NATIVE = (".arrow", ".ckpt", ".db", ".feather", ".h5", ".hdf5", ".onnx", ".parquet", ".pt", ".pth", ".safetensors", ".sqlite")
"""Formats that libraries read or write in compiled code, which the audit hook does not see."""

_MOST_NAMES = 100
"""If a run reads more files of one suffix in a folder, they share a digest."""

_last_seen: dict[Path, Stamp | None] = {}


class RunFiles:
    """The files of a run that is about to start. If any has changed during this process, problems are built anew."""

    def __init__(self, scenario: Scenario) -> None:
        self._started = time.time_ns()
        self._data_name = str(scenario.problem.params.get("data", ""))
        self._modules: dict[str, Module] = {}
        self._settings: dict[str, Path] = {}  # the paths that this package reads
        self._parameters: dict[str, Path] = {}  # the paths that the user's classes get
        for key, text, is_users in _texts(scenario):
            for name in _IMPORT_PATH.findall(text):
                self._modules |= {module.label: module for module in modules_of(name)}
            if (is_users or key in _PATH_SETTINGS) and os.path.exists(user_path(text)):
                paths = self._parameters if is_users else self._settings
                paths[printable(text)] = _absolute(text)
        self._named = _named_files(self._modules.values()) | self._parameters | self._settings
        self._forget_old_problems()
        self._data = {name: self._digest(path) for name, path in self._settings.items()}

    def check_loaded(self) -> None:
        """Raise `ConfigurationError` if this process runs another version of a module than its file has."""
        for label in digests.differing(self._loaded(), self.present()):
            name, file, *_ = self._modules[label]
            raise ConfigurationError(
                f"{file} has changed since Python compiled it: save it, and reload {name} or start Python again"
            )

    def present(self, recorded: Iterable[str] = ()) -> Inputs:
        """Return the present digests of the modules, of the data, and of those ``recorded`` names that exist."""
        inputs = {label: digests.of_file(module.file) for label, module in self._modules.items()}
        for name in sorted({*self._settings, *recorded} - inputs.keys()):
            path = self._named.get(name, Path(os.path.abspath(name)))
            if path.name.startswith("*") and os.path.isdir(path.parent):
                inputs[name] = _of_pattern(path, {})
            elif name in self._named or (is_local(str(path)) and os.path.isfile(path)):
                inputs[name] = self._digest(path)
        return inputs

    def used(self, *, observed: bool = True) -> Inputs:
        """Return the digests of what the run has used so far. It is not ``observed`` if its code ran in other processes."""
        use = self._use()
        read = {}
        for file in sorted(use.read.keys() - use.written - {module.file for module in self._modules.values()}):
            if not self._changed_in_run(file):
                read[file] = digests.of_file(file, use.read[file])
            elif file.suffix not in _NATIVE:  # otherwise the run has saved it
                read[file] = digests.UNKNOWN
        by_path = _grouped(read, use.listed)
        opened = {path for file in (*use.read, *use.written) for path in (file, *file.parents)}
        for path in sorted(set(self._maybe_read(observed)) - opened):
            if not any(map(self._changed_in_run, self._files(path))):
                by_path[path] = self._digest(path)
        names = {path: name for name, path in self._named.items()}
        inputs = {names.get(path) or _name(path): digest for path, digest in by_path.items()}
        return inputs | self._data | self._loaded()

    def _loaded(self) -> Inputs:
        return {label: loaded_digest(module) for label, module in self._modules.items()}

    def _use(self) -> ModuleUse:
        """Merge the notes on the run's modules, and on those that they have loaded by a computed name."""
        total = ModuleUse()
        files = [module.file for module in self._modules.values()]
        for file in files:
            use = MODULES[file]
            total.read |= use.read
            total.written |= use.written
            total.listed |= use.listed
            files += [path for path in use.read if path in MODULES and path not in files]
        return total

    def _maybe_read(self, observed: bool) -> Iterator[Path]:
        """Yield the named paths that the run may have read unseen by the audit hook."""
        for path in self._parameters.values():
            yield path
            yield from (file for file in files_below(path) if file.suffix in _NATIVE)
        for module in self._modules.values():
            # A script installs the hook among its imports.
            was_seen = observed and (module.name == "__main__" or MODULES[module.file].code is not None)
            yield from (file for file in _named_files([module]).values() if file.suffix in _NATIVE or not was_seen)

    def _changed_in_run(self, file: Path) -> bool:
        stamp = stamp_of(file)
        return stamp is not None and self._started <= stamp.modified <= time.time_ns()

    def _files(self, path: Path) -> list[Path]:
        if not os.path.isdir(path):
            return [path]
        files = data_files(path, self._data_name)
        return files if path in self._settings.values() else files + _all_data(path)

    def _digest(self, path: Path) -> str:
        if not os.path.isdir(path):
            return digests.of_file(path)
        return _with_whole_folder(path, _of_folder(path, self._files(path)))

    def _forget_old_problems(self) -> None:
        use = self._use()
        files = {*use.read, *(module.file for module in self._modules.values())}
        files.update(file for path in self._named.values() for file in self._files(path))
        for pattern in {_pattern(file) for file in use.read if file.parent in use.listed}:
            files.update(_matches(pattern))
        files.update(file for file in _last_seen if file.parent in self._named.values())  # which may be deleted
        stamps = {file: stamp_of(file) for file in files - use.written}
        if not stamps.items() <= _last_seen.items():
            forget_problems()
        _last_seen.update(stamps)


def checked_files(scenarios: Mapping[str, Scenario]) -> dict[str, RunFiles]:
    """Return the files of each scenario by its key; `ConfigurationError` if this process has loaded outdated code."""
    texts = {key: tuple(_texts(scenario)) for key, scenario in scenarios.items()}
    distinct = {texts[key]: scenario for key, scenario in scenarios.items()}
    by_texts = {named: RunFiles(scenario) for named, scenario in distinct.items()}
    for files in by_texts.values():
        files.check_loaded()
    return {key: by_texts[texts[key]] for key in scenarios}


def _texts(scenario: Scenario) -> Iterator[tuple[str, str, bool]]:
    """Yield each text in the components that a run uses, after its key, and whether it goes to a class of the user's."""
    for field, component in scenario:
        if not isinstance(component, Component) or (field == "attack" and not scenario.byzantine):
            continue
        settings = flatten(component.model_dump())
        for key, value in settings.items():
            owner = settings.get(re.sub(r"[^.]*$", "name", key, count=1), "")
            for entry in value if isinstance(value, list) else [value]:
                if isinstance(entry, str) and entry:
                    yield key, entry, ":" in str(owner)


def _named_files(modules: Iterable[Module]) -> dict[str, Path]:
    """Return the files whose path is a string in a module, relative to that module or to the working folder."""
    files = {}
    for module in modules:
        for text in sorted(module.strings):
            for path in filter(os.path.isfile, (module.file.parent / text, user_path(text))):
                files[printable(text)] = _absolute(path)
    return files


def _absolute(path: str | Path) -> Path:
    return Path(os.path.abspath(user_path(path)))


def _name(path: Path) -> str:
    if path.is_relative_to(Path.cwd()):
        path = path.relative_to(Path.cwd())
    return path.as_posix().encode(errors="backslashreplace").decode()


def _grouped(read: Mapping[Path, str], listed: set[Path]) -> dict[Path, str]:
    """Replace the files of a suffix by their pattern if the run has searched for them all, so that a new one is an edit."""
    groups: dict[Path, dict[Path, str]] = {}
    for file, digest in read.items():
        groups.setdefault(_pattern(file), {})[file] = digest
    grouped = {}
    for pattern, group in groups.items():
        if len(group) > _MOST_NAMES or (pattern.parent in listed and group.keys() >= set(_matches(pattern))):
            grouped[pattern] = _of_pattern(pattern, group)
        else:
            grouped |= group
    return grouped


def _pattern(file: Path) -> Path:
    return file.with_name(f"*{file.suffix}")


def _matches(pattern: Path) -> list[Path]:
    return sorted(file for file in pattern.parent.glob("*") if file.suffix == pattern.suffix and file.is_file())


def _of_pattern(pattern: Path, read: Mapping[Path, str]) -> str:
    return digests.of_files({file.name: read.get(file) or digests.of_file(file) for file in _matches(pattern)})


def _all_data(folder: Path) -> list[Path]:
    return [file for file in files_below(folder, skip_beside=RUNS_FILE) if file.suffix not in _NO_DATA]


def _of_folder(folder: Path, files: Iterable[Path]) -> str:
    prefix = f"{folder.as_posix()}/"
    return digests.of_files({file.as_posix().removeprefix(prefix): digests.of_file(file) for file in files})


@functools.cache
def _with_whole_folder(folder: Path, digest: str) -> str:
    """Replace the first part of a digest by that of the whole folder, which format 5 has recorded."""
    whole = _of_folder(folder, _all_data(folder))
    return f"{whole.partition(':')[0]}:{digest.partition(':')[2]}"
