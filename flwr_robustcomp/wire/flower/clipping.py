"""What Flower's differential privacy clips and adds noise to, and by which norm."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any, Self

from flwr_robustcomp.compressors.packing.layout import COMPLEX, INTEGERS, Shaped
from flwr_robustcomp.errors import ConfigurationError

__all__ = ["check_arrays", "holding_norm"]


def check_arrays(model: Mapping[str, Shaped], app_dtypes: Mapping[str, str], mechanism: str, *, flower_clips: bool) -> None:
    """Raise `ConfigurationError` if Flower's wrapper or mod, named ``mechanism``, would leave an array unprotected.

    The dtypes are names, and ``app_dtypes`` has the original ones of converted arrays. Flower's noise is real, and is cast to
    each array's dtype; from 1.45 on, integers get none at all. Its clipping skips scalars, and rounds to each array's dtype.
    That only matters if ``flower_clips``, and this package does not clip again after it.
    """
    for name, array in model.items():
        dtype = app_dtypes.get(name, array.dtype)
        if dtype in COMPLEX:
            raise ConfigurationError(
                f"array {name!r} must be real for {mechanism}, which adds no noise to imaginary parts, "
                f"got {dtype}: send it as torch.view_as_real(array), or use LocalPrivacy"
            )
        if dtype in INTEGERS:
            raise ConfigurationError(
                f"array {name!r} must hold floats for {mechanism}, whose noise does not cover integers, got {dtype}: "
                "send it as floats, or leave it out of the arrays that the server and the nodes send"
            )
        if flower_clips and (array.dtype not in ("float32", "float64") or not array.shape):
            raise ConfigurationError(
                f"array {name!r} must be float32 or float64 with one dimension or more, for {mechanism} clips no others, "
                f"got {dtype} of shape {tuple(array.shape)}"
            )


@contextlib.contextmanager
def holding_norm(wrapper: Any) -> Iterator[None]:
    """Return a context for one aggregation, at whose end an adaptive wrapper's clipping norm changes.

    The wrappers of both APIs adapt it with ``*=`` before they scale the noise by it. A round in which it shrinks would get
    less noise than its updates need, which were clipped to the larger norm.
    """
    norm = wrapper.clipping_norm
    held = wrapper.clipping_norm = _HeldNorm(norm)
    try:
        yield
    finally:
        if wrapper.clipping_norm is held:
            wrapper.clipping_norm = norm * held.factor


class _HeldNorm(float):
    """A number that notes a factor for later, in place of being multiplied by it."""

    factor: float = 1

    def __imul__(self, factor: float) -> Self:
        self.factor *= factor
        return self
