"""Writes a model as a file of weights that needs no Flower to be read."""

from __future__ import annotations

import zipfile
from typing import BinaryIO

from flwr.app import Array, ArrayRecord

from flwr_robustcomp.wire.npy import each_stored, read_dense, to_array, view_dense

__all__ = ["write_npz", "write_safetensors"]


def write_npz(model: ArrayRecord, file: BinaryIO) -> None:
    """Write an archive that ``numpy.load`` opens. NumPy lacks bfloat16, which becomes float32 exactly."""
    with zipfile.ZipFile(file, "w") as archive:
        for name, array in model.items():
            (stored,) = each_stored(ArrayRecord({name: _for_numpy(array)}))
            archive.writestr(f"{name}.npy", stored)


def _for_numpy(array: Array) -> Array:
    if array.dtype == "bfloat16":
        return to_array(view_dense(array).float())
    return array


def write_safetensors(model: ArrayRecord, file: BinaryIO) -> None:
    """Write a file that ``safetensors`` opens for any framework."""
    from safetensors.torch import save  # noqa: PLC0415 - a run does not need it

    file.write(save({name: read_dense(array).contiguous() for name, array in model.items()}, {"format": "pt"}))
