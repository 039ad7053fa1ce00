"""Import exports (PEP 562), registered classes and torch on first use, because Flower starts a process for each message."""

from __future__ import annotations

import ast
import functools
import importlib
import importlib.util
import pkgutil
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar

__all__ = ["Registry", "is_instance", "lazy_exports", "torch", "torch_is_loaded"]

T = TypeVar("T")

_ROOT = "flwr_robustcomp"


class _LazyModule(ModuleType):
    """A module proxy that imports the real module on first attribute access."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # inspect and doctest probe every global
            raise AttributeError(name)
        if "_module" not in vars(self):
            self._module = importlib.import_module(self.__name__)
        value = getattr(self._module, name)
        if isinstance(value, type) or type(value).__name__ == "dtype":  # constants, which each array of each reply needs
            setattr(self, name, value)
        return value


if TYPE_CHECKING:
    import torch
else:
    torch = _LazyModule("torch")  # for the modules that a client loads: the import takes longer than all of Flower's


def torch_is_loaded() -> bool:
    """Whether torch has already been imported in this process."""
    return sys.modules.get("torch") is not None


def is_instance(value: object, *classes: str) -> bool:
    """Like `isinstance` for this package's classes, but by class name, so that the classes need not be imported."""
    return any(cls.__name__ in classes and cls.__module__.startswith(f"{_ROOT}.") for cls in type(value).__mro__)


def lazy_exports(package: str) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return the ``__getattr__`` and ``__dir__`` that make a package import its exports on first use.

    A name in ``__all__`` is resolved through the package's imports under ``if TYPE_CHECKING``, so the runtime, type checkers
    and the API pages share one list. Any other name is tried as a submodule.
    """
    namespace = vars(sys.modules[package])

    @functools.cache
    def sources() -> dict[str, str]:
        nodes = ast.walk(ast.parse(namespace["__spec__"].loader.get_source(package)))
        return {alias.name: str(node.module) for node in nodes if isinstance(node, ast.ImportFrom) for alias in node.names}

    def find(name: str) -> Any:
        if name in namespace["__all__"]:
            namespace[name] = getattr(importlib.import_module(sources()[name]), name)
            return namespace[name]
        if name.isidentifier() and not name.startswith("__") and importlib.util.find_spec(f"{package}.{name}"):
            return importlib.import_module(f"{package}.{name}")
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return find, lambda: sorted({*namespace, *namespace["__all__"]})


@functools.cache
def _docstrings(module: str) -> dict[str, str]:
    """Return the docstrings of the classes in one of this package's modules, by class name."""
    source = Path(__file__).parents[1].joinpath(*module.split(".")).with_suffix(".py").read_bytes()
    return {node.name: ast.get_docstring(node) or "" for node in ast.parse(source).body if isinstance(node, ast.ClassDef)}


def _loading_all(method: str) -> Any:
    """Wrap the named `dict` method for `Registry`, so that it first imports all of the lazily registered classes."""

    def call(self: Registry[Any], *args: Any) -> Any:
        self.update({name: self[name] for name in self})
        return getattr(dict, method)(self, *args)

    return call


class Registry(dict[str, T]):
    """A dictionary of classes by name, each of which is imported when it is first read.

    A member is given as ``"module:Class"``, relative to this package. Listing names and ``in`` import nothing. To join
    registries without importing their members, use a `collections.ChainMap`.
    """

    instances: ClassVar[list[Registry[Any]]] = []
    paths: dict[str, str]

    @classmethod
    def of(cls, paths: Mapping[str, str]) -> Registry[Any]:
        """Create a registry from names and ``"module:Class"`` paths, and add it to `instances`, the list of all registries."""
        cls.instances.append(registry := Registry[Any](paths))
        registry.paths = dict(paths)
        return registry

    def docstrings(self) -> dict[str, str]:
        """Return the docstring of each built-in member. They are read from the source, since importing it may load torch."""
        places = {name: path.split(":") for name, path in self.paths.items()}
        return {name: _docstrings(module)[cls] for name, (module, cls) in places.items()}

    def __getitem__(self, name: str) -> T:
        if isinstance(member := super().__getitem__(name), str):
            self[name] = pkgutil.resolve_name(f"{_ROOT}.{member}")
        return super().__getitem__(name)

    def __iter__(self) -> Iterator[str]:
        # With this overridden, `dict(...)`, `{**...}`, `copy` and `|` read through `__getitem__` instead of copying the paths.
        return super().__iter__()

    if not TYPE_CHECKING:  # type checkers keep the overloads of `dict.get`

        def get(self, name: str, default: Any = None, /) -> Any:
            """Return the named class, importing it if needed; ``default`` for an unknown name."""
            return self[name] if name in self else default

    items, values, pop, popitem, setdefault = map(_loading_all, ("items", "values", "pop", "popitem", "setdefault"))
    __eq__, __ne__, __repr__ = map(_loading_all, ("__eq__", "__ne__", "__repr__"))
