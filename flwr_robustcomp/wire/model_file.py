"""Writes a model as a file of weights that needs no Flower to be read."""

from __future__ import annotations

import zipfile
from pathlib import Path
from typing import BinaryIO

from flwr.app import Array, ArrayRecord

from flwr_robustcomp.errors import WireError
from flwr_robustcomp.wire.npy import each_stored, read, to_array

__all__ = ["write_npz", "write_safetensors"]


def write_npz(model: ArrayRecord, file: Path | BinaryIO) -> None:
    """Write an archive that ``numpy.load`` opens. NumPy lacks bfloat16, which becomes float32 exactly."""
    with zipfile.ZipFile(file, "w") as archive:
        for name, array in model.items():
            (stored,) = each_stored(ArrayRecord({name: _for_numpy(array)}))
            archive.writestr(f"{name}.npy", stored)


def _for_numpy(array: Array) -> Array:
    if array.dtype == "bfloat16":
        return to_array(read(array).values)
    return array


def write_safetensors(model: ArrayRecord, file: Path) -> None:
    """Write a file that ``safetensors`` opens for any framework, straight from the model's bytes; `WireError` if that fails."""
    from safetensors import SafetensorError  # noqa: PLC0415 - a run does not need it
    from safetensors.numpy import save_file  # noqa: PLC0415

    try:
        save_file({name: read(array).view for name, array in model.items()}, file, {"format": "pt"})
    except SafetensorError as error:
        raise WireError(str(error)) from error
