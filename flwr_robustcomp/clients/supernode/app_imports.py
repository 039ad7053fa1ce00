"""The libraries that a ClientApp imports, and the environment variables that they have read by then."""

from __future__ import annotations

import ast
import contextlib
import importlib.util
import os
import re
import sys
import tomllib
import traceback
import zipfile
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

LIBRARIES = ("flwr", "flwr_robustcomp", "numpy", "pandas", "scipy", "sklearn", "torch")
"""The packages that may be imported before a fork. Others may start threads, open a GPU or keep a random generator."""

_ENVIRONMENT = re.compile(r"\benvironb?\b|putenv|unsetenv|dotenv")


class Import(NamedTuple):
    """A module, and the names that a ``from`` statement takes from it."""

    module: str
    names: tuple[str, ...] = ()


class EnvironmentChange(NamedTuple):
    """A top-level statement of the app that may change environment variables."""

    file: str
    lines: range


class AppSource:
    """The Python files of a Flower App Bundle (FAB)."""

    def __init__(self, fab: Path | BinaryIO) -> None:
        with zipfile.ZipFile(fab) as bundle:
            project = tomllib.loads(bundle.read("pyproject.toml").decode())
            self._files = {name: bundle.read(name) for name in bundle.namelist() if name.endswith(".py")}
        self._client_module: str = project["tool"]["flwr"]["app"]["components"]["clientapp"].partition(":")[0]

    def top_level_names(self) -> set[str]:
        """Return the names of the app's top-level modules and packages, which hide installed ones."""
        paths = [name.removesuffix(".py").removesuffix("/__init__") for name in self._files]
        return {path for path in paths if "/" not in path}

    def library_imports(self) -> list[Import]:
        """Return the unconditional imports of `LIBRARIES` that loading the ClientApp runs, in their order.

        The list ends where the app may first change environment variables, because libraries read those at their import.
        """
        imports = []
        for event in self._events(Import(self._client_module), set(), is_certain=True):
            if isinstance(event, EnvironmentChange):
                break
            if event.module.partition(".")[0] in LIBRARIES:
                imports.append(event)
        return imports

    def environment_changes(self) -> list[EnvironmentChange]:
        """Return the statements that may change environment variables, in all modules that the ClientApp may import."""
        events = self._events(Import(self._client_module), set(), is_certain=True)
        return [event for event in events if isinstance(event, EnvironmentChange)]

    def _events(
        self, imported: Import, seen: set[tuple[str, bool]], *, is_certain: bool
    ) -> Iterator[Import | EnvironmentChange]:
        """Yield the certain imports and the possible changes of the environment that an import runs in the app's modules."""
        parents = accumulate(imported.module.split("."), "{}.{}".format)
        for module in (*parents, *(f"{imported.module}.{name}" for name in imported.names)):
            path = module.replace(".", "/")
            file = next((name for name in (f"{path}/__init__.py", f"{path}.py") if name in self._files), None)
            if file is None or (file, True) in seen or (file, is_certain) in seen:
                continue
            seen.add((file, is_certain))
            package = file.rpartition("/")[0].replace("/", ".")
            for statement in ast.parse(self._files[file], file).body:
                if _may_change_environment(statement):
                    yield EnvironmentChange(file, range(statement.lineno, (statement.end_lineno or statement.lineno) + 1))
                for node in ast.walk(statement):
                    always_runs = is_certain and node is statement
                    for inner in _imports_of(node, package):
                        if always_runs:
                            yield inner
                        yield from self._events(inner, seen, is_certain=always_runs)


def _may_change_environment(statement: ast.stmt) -> bool:
    """Whether a statement mentions the environment, other than to look up a variable."""
    mentions = _ENVIRONMENT.findall(ast.unparse(statement))
    lookups = [node for node in ast.walk(statement) if _is_lookup(node)]
    return len(mentions) > len(lookups)


def _is_lookup(node: ast.AST) -> bool:
    match node:
        case ast.Subscript(value=mapping, ctx=ast.Load()) | ast.Attribute(value=mapping, attr="get"):
            return ast.unparse(mapping) == "os.environ"
    return False


def _imports_of(statement: ast.AST, package: str) -> list[Import]:
    if isinstance(statement, ast.Import):
        return [Import(alias.name) for alias in statement.names]
    if isinstance(statement, ast.ImportFrom):
        with contextlib.suppress(ImportError):  # a relative import outside a package, which the app may catch
            module = importlib.util.resolve_name("." * statement.level + (statement.module or ""), package)
            return [Import(module, tuple(alias.name for alias in statement.names))]
    return []


NVML_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
"""Makes torch look for a GPU without initialising CUDA. Torch reads it at each look, and Lightning and Accelerate set it."""

_PREFIXES = ("ATEN_", "GOMP_", "MKL_", "NPY_", "OMP_", "OPENBLAS_", "PANDAS_", "PYTORCH_", "SCIPY_", "SKLEARN_", "TORCH")
"""The beginnings of the variables that `LIBRARIES` read."""


def watch_environment(foreseen: Sequence[EnvironmentChange], report: Callable[[str], None]) -> None:
    """Call ``report`` with the name of each variable that the app changes, except in the ``foreseen`` statements.

    Installed packages set variables for themselves all the time, so their changes count only if they are for `LIBRARIES`.
    """

    def watched(change: Callable[..., None]) -> Callable[..., None]:
        def call(key: Any, *values: Any) -> None:
            change(key, *values)
            name = os.fsdecode(key)
            value = next(map(os.fsdecode, values), None)
            if value != os.environ.get(name) and _is_unforeseen(name, foreseen):
                report(name)

        return call

    # `os.environ` calls these before it updates itself. An audit hook would slow every other audited call.
    os.putenv = watched(os.putenv)
    os.unsetenv = watched(os.unsetenv)


def _is_unforeseen(name: str, foreseen: Sequence[EnvironmentChange]) -> bool:
    """Whether the code on the stack changes a variable for the app, in a statement that the template did not know."""
    stack = list(traceback.walk_stack(sys._getframe(2)))
    for frame, line in stack:
        if any(frame.f_code.co_filename.endswith(f"/{change.file}") and line in change.lines for change in foreseen):
            return False
    for frame, _ in stack:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package in sys.stdlib_module_names:
            continue
        if package in LIBRARIES:
            return False
        if {"site-packages", "dist-packages"}.intersection(Path(frame.f_code.co_filename).parts):
            return name.startswith(_PREFIXES) and name != NVML_CHECK
        return True
    return False
