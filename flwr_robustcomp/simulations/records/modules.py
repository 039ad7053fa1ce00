"""The user's modules behind an import path, and the version of each that this process runs."""

from __future__ import annotations

import ast
import contextlib
import functools
import importlib.util
import inspect
import marshal
import os
import sys
import warnings
from collections.abc import Iterator
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import NamedTuple

from flwr_robustcomp.simulations.records import digests
from flwr_robustcomp.simulations.records.audit import MODULES, is_local

__all__ = ["Module", "loaded_digest", "modules_of"]

_PYC_HEADER = 16


class Module(NamedTuple):
    """A module's import ``name``, its ``file``, that file's ``label`` in the records, and the ``strings`` in its source."""

    name: str
    file: Path
    label: str
    strings: frozenset[str]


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


def loaded_digest(module: Module) -> str:
    """Return the digest of the source that this process has imported, or would import."""
    loaded = sys.modules.get(module.name)
    if loaded is None or module.file.suffix != ".py":
        return digests.of_file(module.file)
    use = MODULES[module.file]
    source = module.file.read_bytes() if use.source is None else use.source
    # Other loaders may rewrite the code, and another build of Python may have compiled a library.
    if type(loaded.__loader__) is SourceFileLoader and is_local(str(module.file)):
        running = [use.code] if use.code else _remaining_code(loaded)
        if not _compiled(source).issuperset(running):
            return digests.UNKNOWN
    use.source = source
    return digests.of_source(source)


def _remaining_code(module: ModuleType) -> Iterator[CodeType]:
    """Yield the functions and the cached bytecode of a module whose import the audit hook has not seen."""
    for value in list(vars(module).values()):
        for member in vars(value).values() if inspect.isclass(value) else [value]:
            if isinstance(member, FunctionType) and member.__code__.co_filename == module.__file__:
                yield member.__code__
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
    nodes = digests.syntax(source)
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
