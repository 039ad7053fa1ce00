"""The pixels of a column of image files, as Hugging Face's ``datasets`` holds one. Pillow is imported only if there is one."""

from __future__ import annotations

import io
import re
import warnings
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.simulations.problems.limits import MAX_VALUES, check_size

__all__ = ["decoded_images"]

_GREY_MODES = ("1", "L", "LA")
_TO_16_BITS = 257

_DECODED_BYTES, _DECODED_RATIO = 2**28, 100
"""The limit on a data set's pixels: the larger of a number of bytes, and a multiple of the size of its image files."""

_BEHIND = (128, 128, 128, 255)
"""What shows through a transparent pixel. On grey, both a black and a white drawing stay visible."""


class _Storage(NamedTuple):
    """How all images of a data set are stored."""

    channels: int
    dtype: type[np.generic]
    has_deep_colours: bool


def decoded_images(splits: Sequence[Any], column: str, size: int | None) -> np.ndarray:
    """Decode the images of the splits, in their order, into an array of shape (n, height, width, channels).

    It has bytes, unless some image has more than 8 bits. Before any is decoded, their headers are checked against the limits.
    """
    try:
        from PIL import Image  # noqa: PLC0415 (optional)
    except ImportError as error:
        raise ConfigurationError(f"the column {column!r} needs Pillow: pip install pillow") from error
    try:
        with warnings.catch_warnings(action="ignore", category=Image.DecompressionBombWarning):
            storage = _checked_storage(splits, column, size)
            if storage.has_deep_colours:
                _check_deep_colours(splits, column)
            return _decoded(splits, column, size, storage)
    except ConfigurationError:
        raise
    except (OSError, SyntaxError, ValueError, Image.DecompressionBombError) as error:
        raise ConfigurationError(f"the column {column!r} must hold images that Pillow can read, got {error}") from error


def _opened(splits: Sequence[Any], column: str) -> Iterator[tuple[Any, int]]:
    """Yield each image with only its header read, and the size of its file."""
    import datasets  # noqa: PLC0415 (optional, and slow to import)
    from PIL import Image  # noqa: PLC0415 (optional)

    for split in splits:
        for row in split.select_columns(column).cast_column(column, datasets.Image(decode=False)):
            require(row[column] is not None, f"the column {column!r}", None, "filled in every row")
            data = row[column]["bytes"]
            if data is None:
                with datasets.utils.file_utils.xopen(row[column]["path"], "rb") as file:
                    data = file.read()
            yield Image.open(io.BytesIO(data)), len(data)


def _is_deep(mode: str) -> bool:
    """Whether a mode of Pillow is grey with more than 8 bits. Its conversions would clip such values at 255."""
    return mode.startswith(("I", "F"))


def _has_deep_colours(image: Any) -> bool:
    """Whether an undecoded image has channels of 16 bits, of which Pillow reads the upper 8. Only its raw mode tells."""
    return not _is_deep(image.mode) and re.search(r";16[BLN]", str(image.tile)) is not None


def _check_deep_colours(splits: Sequence[Any], column: str) -> None:
    """Refuse colours of 16 bits that leave the highest unused, as those of a sensor with 12 do. They would be nearly black."""
    images = (image for image, _ in _opened(splits, column) if _has_deep_colours(image))
    if not any(np.max(image.convert("RGB")) >= 2**7 for image in images):
        raise ConfigurationError(
            f"the colours of 16 bits in the column {column!r} must use their whole range, because only the upper 8 bits are "
            f"read, got no value over {2**15 - 1:,}: scale them up to {2**16 - 1:,}, or save them with 8 bits"
        )


def _checked_storage(splits: Sequence[Any], column: str, size: int | None) -> _Storage:
    modes, packed, pixels, has_deep_colours = set(), 0, 0, False
    for image, length in _opened(splits, column):
        modes.add(image.mode)
        has_deep_colours |= _has_deep_colours(image)
        packed += length
        pixels += min(image.width * image.height, size**2) if size else image.width * image.height
    require("F" not in modes or len(modes) == 1, f"the column {column!r}", sorted(modes), "floats in all images or in none")
    declared = splits[0].features[column].mode
    is_grey = declared in _GREY_MODES if declared else all(mode in _GREY_MODES or _is_deep(mode) for mode in modes)
    dtype = np.float32 if "F" in modes else np.int32 if any(map(_is_deep, modes)) else np.uint8
    storage = _Storage(1 if is_grey else 3, dtype, has_deep_colours)
    needed, most = pixels * storage.channels * np.dtype(dtype).itemsize, max(_DECODED_BYTES, _DECODED_RATIO * packed)
    if needed > most:
        raise ConfigurationError(
            f"the images of the column {column!r} must decode to at most {most:,} bytes, got {needed:,}: "
            "shrink them with problem.image_size"
        )
    if size:
        check_size(f"problem.image_size = {size}", sum(map(len, splits)) * size**2 * storage.channels, MAX_VALUES, "values")
    return storage


def _decoded(splits: Sequence[Any], column: str, size: int | None, storage: _Storage) -> np.ndarray:
    images: list[np.ndarray] = []
    for image, _ in _opened(splits, column):
        images.append(_pixels(image, size, storage))
        first, last = images[0].shape[:2], images[-1].shape[:2]
        require(first == last, "problem.image_size", size, f"given for images of several sizes, such as {first} and {last}")
    return np.stack(images)


def _pixels(image: Any, size: int | None, storage: _Storage) -> np.ndarray:
    from PIL import Image, ImageOps  # noqa: PLC0415 (optional)

    image = ImageOps.exif_transpose(image)
    is_deep = _is_deep(image.mode)
    if is_deep:
        image = Image.fromarray(np.asarray(image, np.float32))
    else:
        if "A" in image.getbands() or "transparency" in image.info:
            image = Image.alpha_composite(Image.new("RGBA", image.size, _BEHIND), image.convert("RGBA"))
        image = image.convert("L" if storage.channels == 1 else "RGB")
    values = np.atleast_3d(image.resize((size, size)) if size else image).astype(storage.dtype, copy=False)
    if storage.dtype is np.int32 and not is_deep:
        values = values * _TO_16_BITS
    return np.broadcast_to(values, (*values.shape[:2], storage.channels))
