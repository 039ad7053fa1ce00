"""The wrappers under which a compressor keeps frozen weights frozen."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from flwr_robustcomp import compressors
from flwr_robustcomp._internal.lazy import is_instance
from flwr_robustcomp.compressors.base import Compressor

__all__ = ["keeping_zeros"]


def keeping_zeros(compressor: Compressor, shapes: Sequence[Sequence[int]] = (), *, reading: bool = False) -> Compressor:
    """Return a compressor under which arrays and rows of zeros stay zero: the same, `MaskedDrive` or `NonZeros` of it.

    Parameters
    ----------
    compressor : Compressor
        As it is configured.
    shapes : sequence of sequence of int
        Of the arrays of a model, where all of them are compressed as one vector.
    reading : bool
        Read zeros that stay zero even where the configured compressor sends none, as ``L1Sign(plus_zero=True)``; and the
        unbiased scale of `Drive`, which a server asks for where it samples few nodes.

    Notes
    -----
    Mods compress with it, and strategies read with it. `LowRank` keeps rows and columns of zeros itself.
    """
    if is_instance(compressor, "Drive"):
        from flwr_robustcomp.compressors.masked_drive import MaskedDrive  # noqa: PLC0415 - no other compressor needs it

        drive = cast("compressors.Drive", compressor)
        if drive.rotate and (type(drive) is compressors.Drive or (reading and drive.name == "drive")):  # a server's subclass
            compressor = MaskedDrive(drive, either_scale=reading and not drive.unbiased_scale)
    if is_instance(compressor, "Arraywise", "MaskedDrive"):
        return compressor.for_shapes(shapes)
    moves_zeros = not compressor.keeps_zeros and not compressor.wants_matrices
    if compressor.wants_non_zeros or (reading and moves_zeros):
        return compressors.NonZeros(compressor, tuple(tuple(shape) for shape in shapes))
    return compressor.for_shapes(shapes)
