"""Lazy exports (PEP 562), and a lazy torch: Flower starts a process for each message, so a client imports only what it uses."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from collections.abc import Callable
from types import ModuleType
from typing import TYPE_CHECKING, Any

__all__ = ["lazy_exports", "torch", "torch_is_loaded"]


class _LazyModule(ModuleType):
    """Stands for a module, and imports it when an attribute is first read."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # inspect and doctest probe every global
            raise AttributeError(name)
        return getattr(importlib.import_module(self.__name__), name)


if TYPE_CHECKING:
    import torch
else:
    torch = _LazyModule("torch")  # for the modules that a client loads: the import takes longer than all of Flower's


def torch_is_loaded() -> bool:
    """Whether anybody in this process has imported torch."""
    return sys.modules.get("torch") is not None


def lazy_exports(package: str, *sources: str) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return a package's ``__getattr__`` and ``__dir__``.

    A name in its ``__all__`` comes from the first of the submodules ``sources`` that exports it, so list the cheapest first.
    Any other name is tried as a submodule.
    """
    namespace = vars(sys.modules[package])

    def find(name: str) -> Any:
        if name in namespace["__all__"]:
            modules = (importlib.import_module(f"{package}.{source}") for source in sources)
            namespace[name] = next(getattr(module, name) for module in modules if name in module.__all__)
            return namespace[name]
        if name.isidentifier() and not name.startswith("__") and importlib.util.find_spec(f"{package}.{name}"):
            return importlib.import_module(f"{package}.{name}")
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return find, lambda: sorted({*namespace, *namespace["__all__"]})
