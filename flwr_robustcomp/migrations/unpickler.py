"""An unpickler that reads this package's classes of any release as placeholders, whatever their modules were called."""

from __future__ import annotations

import os
import pickle
import pkgutil
import zipfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.construction import ANY_CLASS, constructing
from flwr_robustcomp.errors import ConfigurationError


class Placeholder:
    """An object of an earlier release. Its class has the name of the original one.

    ``values`` holds a named tuple's entries or a call's arguments, and ``state`` any other object's attributes.
    """

    values: tuple[Any, ...]
    state: Any = None

    def __new__(cls, *values: Any) -> Self:
        """Keep the arguments. Unpickling need not call ``__init__``."""
        placeholder = super().__new__(cls)
        placeholder.values = values
        return placeholder

    def __setstate__(self, state: Any) -> None:
        self.state = state


class PlaceholderUnpickler(pickle.Unpickler):
    """Reads our classes as `Placeholder`s, and any other as usual."""

    def find_class(self, module: str, name: str) -> Any:
        """Return the class or function that the pickle names, or a placeholder's class."""
        if _is_ours(module):
            return type(name, (Placeholder,), {})
        return super().find_class(module, name)


class _ConvertingUnpickler(PlaceholderUnpickler):
    """Builds `Aggregator`s, which convert their placeholders, and filters, which a user's own filter may hold."""

    def find_class(self, module: str, name: str) -> Any:
        from flwr_robustcomp.filters import FILTERS  # noqa: PLC0415 - not for a node

        if _is_ours(module) and name == "Aggregator":
            return pkgutil.resolve_name("flwr_robustcomp:Aggregator")
        filters = {cls.__name__: cls for cls in FILTERS.values()}
        if module.startswith("flwr_robustcomp.filters.") and name in filters:
            return filters[name]
        return super().find_class(module, name)


class _PlaceholderCheck(pickle.Pickler):
    """Visits every part of an object, and refuses those that were not converted."""

    def persistent_id(self, part: object) -> None:
        cls = part if isinstance(part, type) else type(part)
        if issubclass(cls, Placeholder):
            raise ConfigurationError(
                f"the pickle holds a {cls.__name__} outside an Aggregator, which only its release can load"
            )


def _is_ours(module: str) -> bool:
    return module.partition(".")[0] == "flwr_robustcomp"


def load_old_pickle(path: str | os.PathLike[str]) -> Any:
    """Load an `Aggregator` that a release from 0.6.0 to 0.10.0 pickled. Like any unpickling, this runs the file's code.

    Parameters
    ----------
    path : str or path
        A file from ``pickle.dump`` or ``torch.save``. It may hold more than the aggregator, such as a dict with a model. The
        classes of your own filters and stages must be importable as before.

    Returns
    -------
    object
        The file's content. Each aggregator keeps its settings and what it has learnt. A stage that no longer exists gives way
        to its successor, and the log says so.

    Raises
    ------
    ConfigurationError
        If the file holds another object of this package, such as a strategy.
    """
    with constructing(ANY_CLASS):
        if zipfile.is_zipfile(path):
            module = SimpleNamespace(__name__=__name__, Unpickler=_ConvertingUnpickler)
            content = torch.load(path, pickle_module=module, weights_only=False)
        else:
            with Path(path).open("rb") as file:
                content = _ConvertingUnpickler(file).load()
        _PlaceholderCheck(SimpleNamespace(write=len), pickle.HIGHEST_PROTOCOL).dump(content)
    return content
