"""What a scenario's result depends on: the user's modules, the files that these name, its data, and the packages."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from flwr_robustcomp._internal.files import files_below
from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.component import Component, flatten
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.simulations.records import digests
from flwr_robustcomp.simulations.records.digests import Stamp, stamp_of
from flwr_robustcomp.simulations.records.modules import Module, imported_packages, is_local, loaded_digest, modules_of
from flwr_robustcomp.simulations.records.packages import package_digests
from flwr_robustcomp.simulations.records.provenance import RUNS_FILE
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.flower_app import app_entries

__all__ = ["Inputs", "RunFiles", "checked_files", "forget_problems"]

Inputs = dict[str, str]
"""The digest of each file or folder, by a name that stays the same if the project moves."""

_IMPORT_PATH = re.compile(r"(?:^|\+)\s*([^\W\d][\w.]*):[^\W\d]")
_PATH_SETTINGS = ("data_dir", "examples", "roster", "weights")
_NO_DATA = (".py", ".pyc", ".toml", ".md", ".log")

_last_seen: dict[Path, Stamp | None] = {}


class RunFiles:
    """The files of a run that is about to start. If any has changed during this process, problems are built anew.

    Attributes
    ----------
    has_code : bool
        Whether the scenario has an import path.
    is_users : bool
        Whether the run depends on the user's code or data at all. A data set of their choice on the Hub counts too.
    """

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self.has_code = False
        self._data_name = str(scenario.problem.params.get("data", ""))
        self._modules: dict[str, Module] = {}
        self._settings: dict[str, Path] = {}  # the paths that this package reads
        parameters: dict[str, Path] = {}  # the paths that the user's classes get
        for key, text, is_parameter in _texts(scenario):
            for name in _IMPORT_PATH.findall(text):
                self.has_code = True
                self._modules |= {module.label: module for module in modules_of(name)}
            is_path = key in _PATH_SETTINGS or (key == "data" and _is_hub_name(text))  # a Hub's loader also takes a folder
            if (is_parameter or is_path) and os.path.exists(user_path(text)):
                paths = parameters if is_parameter else self._settings
                paths[printable(text)] = _absolute(text)
        self.is_users = bool(self.has_code or self._settings or scenario.app or _is_hub_name(self._data_name))
        self._given = parameters | self._settings
        self._named = _named_files(self._modules.values()) | self._given
        self._stamps = {name: self._stamps_below(path) for name, path in self._named.items()}
        self._forget_old_problems()
        self._data = {name: self._digest(path) for name, path in self._settings.items()}
        self._loaded()  # so that an edit during the run is not taken for the source that runs

    @functools.cached_property
    def packages(self) -> Inputs:
        """The versions of the installed packages that the run imports."""
        imported = {name.partition(".")[0] for name in self._modules}
        if any(text == "byzfl" for _, text, _ in _texts(self._scenario)):
            imported.add("byzfl")
        sources = [module.file for module in self._modules.values()]
        if self._scenario.app and os.path.isdir(self._scenario.app.path):
            sources += app_entries(Path(self._scenario.app.path))
        for file in sources:
            if file.suffix == ".py" and file.is_file():
                imported |= imported_packages(file)
        return package_digests(imported)

    def check_loaded(self) -> None:
        """Raise `ConfigurationError` if this process runs another version of a module than its file has."""
        for label in digests.differing(self._loaded(), self.present()):
            name, file, *_ = self._modules[label]
            raise ConfigurationError(
                f"{file} has changed since Python compiled it: save it, and reload {name} or start Python again"
            )

    def present(self, recorded: Iterable[str] = ()) -> Inputs:
        """Return the present digests of the packages, the modules, the data, and of those ``recorded`` names that exist."""
        inputs = self.packages | {label: digests.of_file(module.file) for label, module in self._modules.items()}
        for name in sorted({*self._settings, *recorded} - inputs.keys()):
            path = self._named.get(name, Path(os.path.abspath(name)))
            if name in self._named or (is_local(str(path)) and os.path.isfile(path)):
                inputs[name] = self._digest(path)
        return inputs

    def used(self) -> Inputs:
        """Return the digests of the run's inputs. A named file that has changed since its start is taken for its output."""
        unchanged = {name: self._digest(path) for name, path in self._named.items() if self._is_unchanged(name)}
        return unchanged | self._data | self._loaded()

    def without_outputs(self, used: Inputs) -> Inputs:
        """Drop the files that only a module names, if they have appeared or changed since, as another run's log does."""
        certain = {*self._modules, *self._given}
        return {name: digest for name, digest in used.items() if name in certain or self._is_unchanged(name)}

    def _is_unchanged(self, name: str) -> bool:
        return name in self._named and self._stamps_below(self._named[name]) == self._stamps[name]

    def _loaded(self) -> Inputs:
        return {label: loaded_digest(module) for label, module in self._modules.items()}

    def _stamps_below(self, path: Path) -> dict[Path, Stamp | None]:
        return {file: stamp_of(file) for file in self._files(path)}

    def _files(self, path: Path) -> list[Path]:
        if not os.path.isdir(path):
            return [path]
        from flwr_robustcomp.simulations.problems.sources import data_files  # noqa: PLC0415 (it loads torch)

        files = data_files(path, self._data_name)
        return files if path in self._settings.values() else files + _all_data(path)

    def _digest(self, path: Path) -> str:
        if not os.path.isdir(path):
            return digests.of_file(path)
        return _of_folder(path, self._files(path))

    def _forget_old_problems(self) -> None:
        files = {module.file for module in self._modules.values()}
        files.update(file for file in _last_seen if file.parent in self._named.values())  # which may be deleted
        stamps = {file: stamp_of(file) for file in files}
        for below in self._stamps.values():
            stamps |= below
        if not stamps.items() <= _last_seen.items():
            forget_problems()
        _last_seen.update(stamps)


def checked_files(scenarios: Mapping[str, Scenario]) -> dict[str, RunFiles]:
    """Return the files of each scenario by its key; `ConfigurationError` if this process has loaded outdated code."""
    texts = {key: (scenario.app and scenario.app.path, *_texts(scenario)) for key, scenario in scenarios.items()}
    distinct = {texts[key]: scenario for key, scenario in scenarios.items()}
    by_texts = {named: RunFiles(scenario) for named, scenario in distinct.items()}
    for files in by_texts.values():
        files.check_loaded()
    if any(files.has_code for files in by_texts.values()):
        forget_problems()  # which that code may have built from any file
    return {key: by_texts[texts[key]] for key in scenarios}


def forget_problems() -> None:
    """Empty the caches of problems and of their data."""
    from flwr_robustcomp.simulations.scenario import setup  # noqa: PLC0415 (it loads torch)

    setup.forget_problems()


def _is_hub_name(data: str) -> bool:
    if not data:
        return False
    from flwr_robustcomp.simulations.problems.hub import is_hub_name  # noqa: PLC0415 (it loads torch)

    return is_hub_name(data)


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
        if module.name == "__main__":  # a script also names its suites, and the files that it makes of the results
            continue
        for text in sorted(module.strings):
            for path in filter(os.path.isfile, (module.file.parent / text, user_path(text))):
                files[printable(text)] = _absolute(path)
    return {name: file for name, file in files.items() if is_local(str(file))}


def _absolute(path: str | Path) -> Path:
    return Path(os.path.abspath(user_path(path)))


def _all_data(folder: Path) -> list[Path]:
    return [file for file in files_below(folder, skip_beside=RUNS_FILE) if file.suffix not in _NO_DATA]


def _of_folder(folder: Path, files: Iterable[Path]) -> str:
    prefix = f"{folder.as_posix()}/"
    return digests.of_files({file.as_posix().removeprefix(prefix): digests.of_file(file) for file in files})
