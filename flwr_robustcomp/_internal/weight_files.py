"""Files of weights that the user names. Nothing in them is unpickled."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

SUFFIXES = (".safetensors", ".npz")


def read_weights(file: Path) -> Iterator[tuple[str, Any]]:
    """Yield the names and the NumPy arrays of a file, one at a time; tensors if it has bfloat16, which NumPy lacks."""
    file.stat()  # says if it is missing
    if not file.is_file() or file.suffix.lower() not in SUFFIXES:
        raise ValueError("no .safetensors or .npz file is there; safetensors.torch.save_model writes one")
    if file.suffix.lower() == ".npz":
        return _read_npz(file)
    return _read_safetensors(file)


def _read_npz(file: Path) -> Iterator[tuple[str, Any]]:
    with file.open("rb") as stream, np.lib.npyio.NpzFile(stream, allow_pickle=False) as arrays:
        for name in arrays:
            with contextlib.suppress(ValueError):  # pickled objects, beside which there may be weights
                yield name, arrays[name]


def _read_safetensors(file: Path) -> Iterator[tuple[str, Any]]:
    from safetensors import safe_open  # noqa: PLC0415 - a node imports this module for every message

    with safe_open(file, "numpy") as arrays:
        names = arrays.keys()
        needs_torch = any(arrays.get_slice(name).get_dtype() == "BF16" for name in names)
    with safe_open(file, "torch" if needs_torch else "numpy") as arrays:
        for name in names:
            yield name, arrays.get_tensor(name)
