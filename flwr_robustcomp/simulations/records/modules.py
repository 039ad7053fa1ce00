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
import time
import warnings
from collections.abc import Iterator
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import NamedTuple

from flwr_robustcomp.simulations.records import digests

__all__ = ["Module", "imported_packages", "is_local", "loaded_digest", "modules_of"]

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
