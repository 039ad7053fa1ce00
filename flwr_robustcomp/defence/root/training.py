"""Calls the functions of a `TrustedRoot`, and raises `ConfigurationError` if they fail."""

from __future__ import annotations

import math
import traceback
import zlib
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any, Protocol, TypeVar

import numpy as np
import torch
from flwr.app import ArrayRecord
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._internal.differences import array_differences
from flwr_robustcomp.compressors.packing.layout import to_floats
from flwr_robustcomp.compressors.packing.roles import Roles
from flwr_robustcomp.errors import ConfigurationError, WireError, require
from flwr_robustcomp.randomness import isolated_globals
from flwr_robustcomp.strategies.core.next_model import is_finite_model
from flwr_robustcomp.strategies.core.round import Round

__all__ = ["Functions", "loss_of", "statistics", "trained_update"]

T = TypeVar("T")

_LONGEST_MESSAGE = 300
"""The log shows so many characters of an exception from the user's function."""


class Functions(Protocol):
    """The fields of a `TrustedRoot`."""

    @property
    def train(self) -> Callable[[int, ArrayRecord], object]:
        """The training on the clean examples."""

    @property
    def loss(self) -> Callable[[int, ArrayRecord], float] | None:
        """The loss on them."""

    @property
    def reply(self) -> str:
        """Whether ``train`` returns "weights" or an "update"."""

    @property
    def share(self) -> float:
        """The weight of that update in FLTrust's aggregate."""


def statistics(root: Functions, round_: Round) -> frozenset[str]:
    """Return the names of the model's running means and variances that are detected automatically and sent losslessly."""
    return Roles(round_.model).statistics if root.reply == "weights" and round_.packing.uncompressed else frozenset()


def trained_update(root: Functions, round_: Round, arrays: ArrayRecord) -> tuple[Tensor, dict[str, Tensor]]:
    """Train from the round's model, given as ``arrays``; return the update, shape (d,), and what the function returned.

    Below one bit the update is folded like a node's, so that their norms and directions can be compared.
    """
    layout = round_.layout
    try:
        trained = _call(root.train, round_, arrays)
        if isinstance(trained, list) and len(trained) == len(layout.order):
            trained = dict(zip(layout.order, trained, strict=True))
        root_arrays = _tensors(trained, layout.app_dtypes)
    except ConfigurationError:
        raise
    except Exception as error:  # the user's function may raise anything, and that must not end the run
        frame = traceback.extract_tb(error.__traceback__, limit=2)[-1]
        place = f"{Path(frame.filename).name}:{frame.lineno}"
        raise ConfigurationError(
            f"the root raised {_one_line(error)} (called as train(server_round, arrays)) at {place}"
        ) from error
    shapes = {slot.name: slot.shape for slot in (*layout.compressed, *layout.uncompressed)}
    if difference := array_differences(shapes, {name: array.shape for name, array in root_arrays.items()}):
        raise ConfigurationError(f"the root must return the model's arrays, but its reply {difference}")
    for slot in (*layout.compressed, *layout.uncompressed):
        dtype = root_arrays[slot.name].dtype
        require(not dtype.is_complex, f"dtype of the root's {slot.name!r}", dtype, f"{slot.dtype}")
    require(is_finite_model(root_arrays, round_.model), "arrays of the root", "NaN or inf", "finite")
    buffers = statistics(root, round_).union(slot.name for slot in layout.uncompressed)
    x = layout.flatten(root_arrays | {name: round_.model[name] for name in buffers})
    if root.reply == "weights":
        for slot in layout.compressed:  # in place: a second vector would cost a model of memory
            part = x[slot.start : slot.stop]
            torch.sub(round_.model[slot.name].reshape(-1).to(x.dtype), part, out=part)
        x.nan_to_num_(0.0, math.inf, -math.inf)  # inf - inf of a constant mask
    return torch.from_numpy(round_.folding.sketch(x.numpy())), root_arrays


def loss_of(root: Functions, round_: Round, model: Mapping[str, Tensor]) -> float:
    """Return a model's loss on the server's clean data."""
    if root.loss is None:  # the strategy has checked this against `shows`
        raise ConfigurationError("loss of the root must be given where a filter asks for losses, got None")
    try:
        return float(_call(root.loss, round_, wire.to_arrays(model)))
    except Exception as error:  # as in `trained_update`
        raise ConfigurationError(f"the loss of the root raised {_one_line(error)}") from error


def _call(function: Callable[[int, ArrayRecord], T], round_: Round, arrays: ArrayRecord) -> T:
    """Call a function of the root on a model in the app's dtypes, with random numbers of its own.

    They also depend on the model, because an app that calls ``start`` in a loop repeats the round numbers.
    """
    checksums = [zlib.crc32(wire.npy.read_floats(array).values.tobytes()) for array in arrays.values()]
    with isolated_globals(f"root {round_.number} {checksums}"):
        return function(round_.number, wire.for_app(arrays, round_.layout.app_dtypes))


def _tensors(returned: object, converted: Collection[str]) -> dict[str, Tensor]:
    """Convert the result of the user's server-side training function to CPU tensors by name; the ``converted`` to floats."""
    if isinstance(returned, ArrayRecord):
        try:
            returned = {
                name: wire.npy.read_any(array).values if name in converted else wire.read_dense(array)
                for name, array in returned.items()
            }
        except WireError as error:
            raise ConfigurationError(f"the root must return readable arrays: {error}") from error
    if not isinstance(returned, Mapping):
        raise ConfigurationError(
            f"the root must return an ArrayRecord or a mapping or list of all arrays, got {type(returned).__name__}"
        )
    return {str(name): _tensor(value, convert=str(name) in converted) for name, value in returned.items()}


def _tensor(value: Any, *, convert: bool) -> Tensor:
    if not convert:
        return torch.as_tensor(value, device="cpu").detach()
    values = value.numpy(force=True) if isinstance(value, Tensor) else np.asarray(value)
    return torch.from_numpy(to_floats(values).copy())


def _one_line(error: Exception) -> str:
    return " ".join(f"{type(error).__name__}: {error}".split())[:_LONGEST_MESSAGE]
