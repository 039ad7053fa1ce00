"""The library imports of a ClientApp, read from its source without running it."""

from __future__ import annotations

import ast
import importlib.util
import re
import tomllib
import zipfile
from collections.abc import Iterator
from itertools import accumulate
from pathlib import Path
from typing import BinaryIO, NamedTuple

__all__ = ["LIBRARIES", "AppSource", "Import"]

LIBRARIES = ("flwr", "flwr_robustcomp", "numpy", "pandas", "scipy", "sklearn", "torch")
"""The packages that may be imported before a fork. Others may start threads, open a GPU or keep a random generator."""

_ENVIRONMENT = re.compile(r"\benviron\b|putenv|dotenv")


class Import(NamedTuple):
    """A module, and the names that a ``from`` statement takes from it."""

    module: str
    names: tuple[str, ...] = ()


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

        The list ends where the app first mentions environment variables, because libraries read those when they are imported.
        """
        imports = []
        for statement in self._statements(Import(self._client_module), set()):
            if isinstance(statement, Import):
                if statement.module.partition(".")[0] in LIBRARIES:
                    imports.append(statement)
            elif _ENVIRONMENT.search(statement):
                break
        return imports

    def _statements(self, imported: Import, seen: set[str]) -> Iterator[Import | str]:
        """Yield the top-level statements that an import runs in the app's own modules: imports, and the text of all."""
        parents = accumulate(imported.module.split("."), "{}.{}".format)
        for module in (*parents, *(f"{imported.module}.{name}" for name in imported.names)):
            path = module.replace(".", "/")
            file = next((name for name in (f"{path}/__init__.py", f"{path}.py") if name in self._files), None)
            if file is None or file in seen:
                continue
            seen.add(file)
            package = file.rpartition("/")[0].replace("/", ".")
            for statement in ast.parse(self._files[file], file).body:
                yield ast.unparse(statement)
                for inner in _imports_of(statement, package):
                    yield inner
                    yield from self._statements(inner, seen)


def _imports_of(statement: ast.stmt, package: str) -> list[Import]:
    if isinstance(statement, ast.Import):
        return [Import(alias.name) for alias in statement.names]
    if isinstance(statement, ast.ImportFrom):
        module = importlib.util.resolve_name("." * statement.level + (statement.module or ""), package)
        return [Import(module, tuple(alias.name for alias in statement.names))]
    return []
