"""The inputs of a run: the user's modules, the files that these name, its data, and the installed packages."""

from __future__ import annotations

import ast
import contextlib
import functools
import hashlib
import importlib.metadata
import importlib.util
import inspect
import marshal
import os
import re
import sys
import time
import warnings
from collections.abc import Collection, Iterable, Iterator, Mapping
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import NamedTuple

from flwr_robustcomp._internal.files import files_below
from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp._internal.version import __version__
from flwr_robustcomp.component import Component, flatten
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.simulations.records import digests
from flwr_robustcomp.simulations.records.digests import PACKAGE, Stamp, stamp_of
from flwr_robustcomp.simulations.records.provenance import RUNS_FILE, version_of
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.flower_app import app_entries

_PYC_HEADER = 16
_SYSTEM = ("/dev/", "/proc/", "/sys/", f"{Path(__file__).parents[2]}{os.sep}", f"{Path(contextlib.__file__).parent}{os.sep}")

_LOADED_EARLIER = frozenset(sys.modules)
_STARTED = time.time_ns() - 2 * 10**9  # a file's times may be rounded down by two seconds

_imported: dict[Path, tuple[object, bytes]] = {}
"""Each module's source when it was first seen loaded, after its spec, which a reload replaces. A script stands for its spec."""


class Module(NamedTuple):
    """A module's import ``name``, its ``file``, that file's ``label`` in the records, and the ``strings`` in its source."""

    name: str
    file: Path
    label: str
    strings: frozenset[str]


def is_local(path: str) -> bool:
    """Whether a path is the user's, and not part of the system, of Python or of an installed library."""
    return not path.startswith(_SYSTEM) and not {"site-packages", "dist-packages"} & set(path.split(os.sep))


def modules_of(named: str) -> Iterator[Module]:
    """Yield a module, and the local modules that it imports at any depth, without running them."""
    waiting, seen = [named], set[str]()
    while waiting:
        name = waiting.pop()
        spec = None if name in seen else _find(name)
        seen.add(name)
        if spec is None or spec.origin is None or not os.path.isfile(spec.origin):
            continue
        file = Path(os.path.abspath(spec.origin))
        label = "/".join([*filter(None, str(spec.parent).split(".")), file.name])
        if is_local(str(file)):
            imports, strings = _mentions(file.read_bytes(), spec.parent)
            waiting += [name.rpartition(".")[0], *imports]
            yield Module(name, file, label, strings)
        elif name == named:
            yield Module(name, file, label, frozenset())


def imported_packages(file: Path) -> set[str]:
    """Return the top-level packages that a source file may import."""
    imports, _ = _mentions(file.read_bytes(), None)
    return {name.partition(".")[0] for name in imports}


def loaded_digest(module: Module) -> str:
    """Return the digest of the source that this process has imported, or would import."""
    loaded = sys.modules.get(module.name)
    if loaded is None or module.file.suffix != ".py":
        return digests.of_file(module.file)
    identity = loaded.__spec__ or loaded
    seen, source = _imported.get(module.file, (None, b""))
    if seen is not identity:
        source = module.file.read_bytes()
        # Other loaders may rewrite the code, and another build of Python may have compiled a library.
        is_comparable = type(loaded.__loader__) is SourceFileLoader and is_local(str(module.file))
        running = list(_cached_code(loaded))
        if _may_be_edited(module):  # only then, since a decorator may have compiled a function anew
            running += _functions(loaded)
        if is_comparable and not _compiled(source).issuperset(running):
            return digests.UNKNOWN
        _imported[module.file] = identity, source
    return digests.of_bytes(source)


def _may_be_edited(module: Module) -> bool:
    """Whether a module's file may have changed since its import."""
    stamp = digests.stamp_of(module.file)
    return stamp is None or module.name in _LOADED_EARLIER or max(stamp.modified, stamp.changed) >= _STARTED


def _functions(module: ModuleType) -> Iterator[CodeType]:
    for value in list(vars(module).values()):
        for member in vars(value).values() if inspect.isclass(value) else [value]:
            if isinstance(member, FunctionType) and member.__code__.co_filename == module.__file__:
                yield member.__code__


def _cached_code(module: ModuleType) -> Iterator[CodeType]:
    cached = module.__spec__ and module.__spec__.cached
    if cached and not sys.dont_write_bytecode and os.access(cached, os.W_OK):  # otherwise it may be older than the import
        with contextlib.suppress(OSError, EOFError, ValueError):
            yield marshal.loads(Path(cached).read_bytes()[_PYC_HEADER:])


@functools.cache
def _compiled(source: bytes) -> frozenset[CodeType]:
    """Return the code of a module and of everything that it defines."""
    codes = []
    with contextlib.suppress(SyntaxError, ValueError), warnings.catch_warnings(action="ignore"):
        codes.append(compile(source, "<module>", "exec", dont_inherit=True))
    for code in codes:
        codes += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return frozenset(codes)


@functools.cache
def _mentions(source: bytes, package: str | None) -> tuple[list[str], frozenset[str]]:
    """Return the modules that a source may import, and its strings."""
    try:
        with warnings.catch_warnings(action="ignore"):
            nodes = list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError):  # a compiled extension, or a fault that importing it reports
        return [], frozenset()
    strings = frozenset(node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str))
    return [name for node in nodes for name in _imports(node, package)], strings


def _find(module: str) -> ModuleSpec | None:
    """Find a module without running it or its packages; None for the standard library and for this package."""
    package, *inner = module.split(".")
    if not package or package in sys.stdlib_module_names or package == "flwr_robustcomp":
        return None
    try:
        spec = importlib.util.find_spec(package)
    except ValueError:  # a script, which has a file but no spec
        spec = ModuleSpec(package, None, origin=getattr(sys.modules[package], "__file__", None))
    for name in inner:
        folders = list(spec.submodule_search_locations or ()) if spec else []
        spec = PathFinder.find_spec(name, folders)  # by its full name, a folder without __init__.py needs its parent imported
    if spec is not None and inner:
        spec.name = module
    return spec


def _imports(node: ast.AST, package: str | None) -> list[str]:
    """Return the modules that a statement may import."""
    if isinstance(node, ast.Import):
        return [alias.name for alias in node.names]
    if isinstance(node, ast.ImportFrom):
        with contextlib.suppress(ImportError):
            base = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
            return [base, *(f"{base}.{alias.name}" for alias in node.names)]
    if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("import_module"):
        return [str(name.value) for name in node.args[:1] if isinstance(name, ast.Constant)]
    return []


_ROOT = Path(__file__).parents[2]

_ONLY_SHOWING = ("cli/", "simulations/comparison/", "simulations/report/")
"""The parts of this package that present results, and cannot change one."""

_LIBRARIES = ("flwr", "flwr-datasets", "numpy", "scikit-learn", "torch")
"""The distributions with which the built-in problems and rules compute."""

_distributions = functools.cache(importlib.metadata.packages_distributions)
_version_of = functools.cache(version_of)


def package_digests(imported: Collection[str]) -> dict[str, str]:
    """Return the versions of this package and its libraries, and of the ``imported`` top-level packages that are installed."""
    libraries = set(_LIBRARIES)
    for package in set(imported) - {"flwr_robustcomp", *_LIBRARIES, *sys.stdlib_module_names}:
        libraries.update(_distributions().get(package, ()))
    versions = {f"the package {name}": str(_version_of(name)) for name in sorted(libraries)}
    return {PACKAGE: f"{__version__}:{_source_digest(_ROOT)}", **versions}


@functools.cache
def _source_digest(root: Path) -> str:
    """Return a digest of the source, since a checkout changes its rules without changing its version."""
    digest = hashlib.sha256()
    for name in sorted(file.relative_to(root).as_posix() for file in root.rglob("*.py")):
        if not name.startswith(_ONLY_SHOWING):
            digest.update(name.encode() + (root / name).read_bytes().replace(b"\r\n", b"\n"))
    return digest.hexdigest()[:16]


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
