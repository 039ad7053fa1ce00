"""Wrap a compressor so that the zero updates of frozen weights stay exactly zero."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from flwr_robustcomp import compressors
from flwr_robustcomp._internal.lazy import is_instance
from flwr_robustcomp.compressors.base import Compressor

__all__ = ["keeping_zeros"]


def keeping_zeros(compressor: Compressor, shapes: Sequence[Sequence[int]] = (), *, reading: bool = False) -> Compressor:
    """Return the compressor, wrapped in `MaskedDrive` or `NonZeros` if needed, so that all-zero arrays and rows stay zero.

    Mods compress with the result, and strategies decode with it. `LowRank` preserves zero rows and columns itself.

    Parameters
    ----------
    shapes : sequence of sequence of int
        The shapes of the model's arrays, if they are compressed as one vector.
    reading : bool
        Build a decoder. It accepts zero-preserving payloads even if the configured compressor never sends them, as with
        ``L1Sign(plus_zero=True)``. It also accepts `Drive`'s unbiased scale, which a server requests if it samples few nodes.
    """
    if is_instance(compressor, "Drive"):
        from flwr_robustcomp.compressors.masked_drive import MaskedDrive  # noqa: PLC0415 - no other compressor needs it

        drive = cast("compressors.Drive", compressor)
        if drive.rotate and type(drive) is compressors.Drive:  # a subclass may write other bytes
            compressor = MaskedDrive(drive, either_scale=reading and not drive.unbiased_scale)
    if is_instance(compressor, "Arraywise", "MaskedDrive"):
        return compressor.for_shapes(shapes)
    moves_zeros = not compressor.keeps_zeros and not compressor.wants_matrices
    if compressor.wants_non_zeros or (reading and moves_zeros):
        return compressors.NonZeros(compressor, tuple(tuple(shape) for shape in shapes))
    return compressor.for_shapes(shapes)
