"""The arrays that a node has before training begins, such as pretrained weights, and that the server only refers to.

An array is used only if it has the digest that the server names. A wrong or damaged source thus cannot change the model.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Context

from flwr_robustcomp._internal.files import files_below
from flwr_robustcomp._internal.weight_files import SUFFIXES, read_weights
from flwr_robustcomp.clients.node_config import INITIAL_ARRAYS, node_paths
from flwr_robustcomp.component import resolve
from flwr_robustcomp.compressors.coding.values import Values, rounded
from flwr_robustcomp.compressors.packing.layout import app_dtype_of, to_floats
from flwr_robustcomp.compressors.payload import DTYPE_NAMES
from flwr_robustcomp.errors import printable, require
from flwr_robustcomp.randomness import isolated_globals
from flwr_robustcomp.wire import npy, to_array
from flwr_robustcomp.wire.downlink.records import reference_digest, reference_digests
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.npy import record_of

_RUN_SETTING = "robustcomp.downlink.initial_arrays"

_Source = Callable[[], Iterable[Any]]


class Lacking(Exception):
    """The node does not have the arrays with these ``digests``."""

    def __init__(self, why: str, digests: Iterable[str]) -> None:
        super().__init__(why)
        self.digests = tuple(sorted(digests))


def resolved(arrays: ArrayRecord, context: Context) -> ArrayRecord:
    """Return a message's Arrays with the node's own in the place of references; `Lacking` unless it has them all."""
    digests = reference_digests(arrays)
    if not digests:
        return arrays
    search = _Search({digest: arrays[name] for name, digest in digests.items()})
    for name, source in _sources(context).items():
        if search.missing:
            search.read(name, source)
    if search.missing:
        lacking = [label.partition(":")[2] for label, digest in digests.items() if digest in search.missing]
        why = f"lacks {len(search.missing)} of {len(set(digests.values()))} initial arrays, such as {lacking[0][:64]!r}"
        detail = "; ".join(search.notes) or f"its node config has no {INITIAL_ARRAYS}"
        LOG.warning("This node %s, and asks the server for them: %s", why, printable(detail, 600))
        raise Lacking(
            f"it {why}, and gets only these; its log says why", search.missing
        )  # the server is not told of the node's files
    own = {name: search.found[digest] for name, digest in digests.items()}
    return record_of({**arrays, **own}.items())


def warn_if_unused(context: Context) -> None:
    """Warn if the node's config names initial arrays, but the run does not ask for them."""
    if INITIAL_ARRAYS in node_paths(context.node_config) and not _run_setting(context):
        LOG.warning("%s is not used, because the run config lacks %s = true", INITIAL_ARRAYS, _RUN_SETTING)


class _Search:
    """Looks for the arrays that some references name. These are ``missing`` at first, and are keyed by their digests."""

    def __init__(self, missing: dict[str, Array]) -> None:
        self.missing = missing
        self.found: dict[str, Array] = {}
        self.notes: list[str] = []

    def read(self, name: str, source: _Source) -> None:
        """Take the missing arrays that a source has, and note how that went."""
        before = len(self.found)
        try:
            with isolated_globals("initial arrays"):  # the server knows the seed from which a function builds them
                for array in source():
                    self._compare(_values_of(array))
        except (Exception, SystemExit) as error:  # noqa: BLE001 (whatever goes wrong, the server has the arrays)
            self.notes.insert(0, f"{name} cannot be read ({type(error).__name__}: {error})")
        else:
            self.notes.append(f"{name} has {len(self.found) - before}")

    def _compare(self, values: Values) -> None:
        dtypes = {array.dtype for array in self.missing.values() if tuple(array.shape) == values.shape}
        for dtype in dtypes & {*DTYPE_NAMES, values.dtype.name}:  # an app may load its weights in another precision
            stored = npy.Stored.of(rounded(values, dtype), dtype)
            digest = reference_digest(stored)
            if self.missing.pop(digest, None) is not None:
                self.found[digest] = npy.write(stored)


def _values_of(array: Any) -> Values:
    if hasattr(array, "detach"):  # a PyTorch tensor, which may be on a GPU or in bfloat16
        array = to_array(array)
    if isinstance(array, Array):
        return npy.read_floats(array).values
    values = np.asarray(array)
    return values if app_dtype_of(values) is None else to_floats(values)


def _run_setting(context: Context) -> object:
    return next((value for key, value in context.run_config.items() if key.replace("-", "_") == _RUN_SETTING), False)


def _sources(context: Context) -> dict[str, _Source]:
    """Return the operator's files and then the app's function, by their names for the log."""
    sources: dict[str, _Source] = {}
    path = node_paths(context.node_config).get(INITIAL_ARRAYS)
    if path is not None:
        for file in _files_in(path) or [path]:
            sources[str(file)] = functools.partial(_read_file, file)
    function = _run_setting(context)
    if isinstance(function, str):
        sources[function] = functools.partial(_call, function, context)
    return sources


def _call(function: str, context: Context) -> Iterable[Any]:
    arrays: Iterable[Any] = resolve(_RUN_SETTING, {}, function, base=object)(context)
    is_collection = isinstance(arrays, Iterable) and not isinstance(arrays, str)
    require(is_collection, "its result", type(arrays).__name__, "a mapping or a list of arrays, such as a state_dict()")
    if isinstance(arrays, Mapping):
        return arrays.values()
    return arrays


def _files_in(path: Path) -> list[Path]:
    """Return the files of weights in a folder and below it, or beside the index of a sharded model."""
    if path.name.endswith(".safetensors.index.json"):
        path = path.parent
    return [file for file in files_below(path) if file.suffix.lower() in SUFFIXES]


def _read_file(file: Path) -> Iterable[Any]:
    return (array for _, array in read_weights(file))
