"""The user's files on which a scenario's result depends: its own modules, the local modules that they import, and data."""

from __future__ import annotations

import ast
import contextlib
import functools
import hashlib
import importlib.util
import os
import re
import sys
from collections.abc import Iterable, Iterator
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path

from flwr_robustcomp._internal.files import files_below
from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.component import Component, flatten
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.simulations.records.provenance import RUNS_FILE
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import forget_problems

__all__ = ["Inputs", "inputs_of"]

Inputs = dict[str, str]
"""The digest of each file or folder, by a name that stays the same if the project moves."""

_IMPORT_PATH = re.compile(r"(?:^|\+)\s*([^\W\d][\w.]*):[^\W\d]")
_PATH_SETTINGS = ("data_dir", "roster", "weights")
_NO_DATA = (".py", ".pyc", ".toml", ".md", ".log")

_imported: dict[Path, tuple[object, str]] = {}
"""The spec and the digest of each module that this process has imported. Reloading gives a module another spec."""

_last_seen: Inputs = {}


def inputs_of(scenarios: Iterable[Scenario]) -> dict[str, Inputs]:
    """Return the inputs of each scenario by its key, and have problems built anew if any changed during this process.

    Raises `ConfigurationError` if this process runs an earlier version of a module than its file has.
    """
    of_module, of_data = functools.cache(_of_module), functools.cache(_of_data)
    by_key: dict[str, Inputs] = {}
    for scenario in scenarios:
        inputs = by_key[scenario.key] = {}
        for text, may_be_path in _texts(scenario):
            for module in _IMPORT_PATH.findall(text):
                inputs |= of_module(module)
            if may_be_path:
                inputs |= of_data(text, user_path(text))
    now = {name: digest for inputs in by_key.values() for name, digest in inputs.items()}
    if not now.items() <= _last_seen.items():
        forget_problems()
    _last_seen.update(now)
    return by_key


def _texts(scenario: Scenario) -> Iterator[tuple[str, bool]]:
    """Yield each text in the components that a run uses, and whether it may name a file."""
    for field, component in scenario:
        if not isinstance(component, Component) or (field == "attack" and not scenario.byzantine):
            continue
        settings = flatten(component.model_dump())
        for key, value in settings.items():
            owner = settings.get(re.sub(r"[^.]*$", "name", key, count=1), "")
            for entry in value if isinstance(value, list) else [value]:
                if isinstance(entry, str) and entry:
                    yield entry, key in _PATH_SETTINGS or ":" in str(owner)


def _of_module(named: str) -> Inputs:
    """Return the inputs of a module: itself, the local modules that it imports at any depth, and the files that they name."""
    inputs: Inputs = {}
    waiting, seen = [named], set[str]()
    while waiting:
        module = waiting.pop()
        spec = None if module in seen else _find(module)
        seen.add(module)
        if spec is None or spec.origin is None or not os.path.isfile(spec.origin):
            continue
        file = Path(spec.origin)
        is_installed = bool({"site-packages", "dist-packages"} & set(file.parts))
        if is_installed and module != named:
            continue
        inputs["/".join([*filter(None, str(spec.parent).split(".")), file.name])] = _running_version(module, file)
        if is_installed:
            continue
        waiting.append(module.rpartition(".")[0])
        nodes = list(_syntax(file))
        written = {inner for node in nodes if _writes(node) for inner in ast.walk(node)}
        for node in nodes:
            waiting += _imports(node, spec.parent)
            if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in written:
                for path in filter(os.path.isfile, (file.parent / node.value, user_path(node.value))):
                    inputs |= _of_data(node.value, path)
    return inputs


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


def _syntax(file: Path) -> Iterator[ast.AST]:
    with contextlib.suppress(SyntaxError, ValueError):  # a compiled extension, or a fault that importing it reports
        yield from ast.walk(ast.parse(file.read_bytes()))


def _writes(node: ast.AST) -> bool:
    """Whether this is a usual call that writes a file. Such a file is a run's output, and changes with each."""
    if not isinstance(node, ast.Call):
        return False
    function = ast.unparse(node.func).rpartition(".")[2]
    if function == "open":
        return re.search(r"'[wax][bt]?'", ast.unparse(node)) is not None
    return function.startswith(("save", "write_", "to_csv"))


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


def _running_version(module: str, file: Path) -> str:
    """Return the digest of a module's file, unless this process has imported another version of it."""
    digest = _digest(file)
    if module in sys.modules:
        spec = sys.modules[module].__spec__
        first_spec, first_digest = _imported.get(file, (spec, digest))
        if first_spec is spec and first_digest != digest:
            raise ConfigurationError(f"{file} has changed since Python imported it: start Python again, or reload {module}")
        _imported[file] = spec, digest
    return digest


def _of_data(name: str, path: Path) -> Inputs:
    """Return the digest of a file, or of the data files in a folder; nothing if there is no such path."""
    if os.path.isfile(path):
        return {printable(name): _digest(path)}
    if not os.path.isdir(path):
        return {}
    total = hashlib.sha256()
    for file in files_below(path, skip_beside=RUNS_FILE):  # not the records, which every run changes
        if file.suffix not in _NO_DATA:
            total.update(os.fsencode(file.relative_to(path).as_posix()) + _digest(file).encode())
    return {printable(name): total.hexdigest()[:16]}


def _digest(file: Path) -> str:
    try:
        with file.open("rb") as stream:
            return hashlib.file_digest(stream, "sha256").hexdigest()[:16]
    except OSError:  # whatever needs the file says so
        return "unreadable"
