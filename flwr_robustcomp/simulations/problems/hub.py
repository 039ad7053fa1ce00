"""Image classification sets from the Hugging Face Hub, or from a copy of one in a folder."""

from __future__ import annotations

import functools
import io
import re
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from flwr_robustcomp._internal.files import files_below
from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.errors import ConfigurationError, require, require_one_of
from flwr_robustcomp.simulations.problems.images import images_from_arrays
from flwr_robustcomp.simulations.problems.limits import MAX_VALUES, check_files, check_size
from flwr_robustcomp.simulations.problems.sites import Sites, held_out_rows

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


_TEST_SPLITS = ("test", "validation", "valid")
_SHUFFLE_SEED = 42


def is_hub_name(data: str) -> bool:
    """Whether ``data`` has the form of a data set's name on the Hub, "owner/name"."""
    return "/" in data


@functools.lru_cache(maxsize=1)
def load_hub(
    name: str,
    folder: str | None = None,
    *,
    subset: str | None = None,
    label: str | None = None,
    site: str | None = None,
    features: tuple[str, ...] = (),
    image_size: int | None = None,
) -> Sites:
    """Load a data set with Hugging Face's ``datasets``, which downloads and caches it.

    Parameters
    ----------
    name : str
        Its name on the Hub, such as "flwrlabs/femnist".
    folder : str, optional
        A copy of its repository, which is read instead.
    subset : str, optional
        One of its configurations, if it has several.
    label : str, optional
        The column with the class; by default the only one of the type ``ClassLabel``.
    site : str, optional
        The column that names each example's owner, such as "writer_id"; by default all form one site.
    features : tuple of str
        The one column with the images; by default the only one of the type ``Image``.
    image_size : int, optional
        Resize the images to squares of this side. Without it, all must have one size.

    Notes
    -----
    The test images are the first of the splits "test", "validation" and "valid" that has labels. Without one, a fifth of each
    site's training images is held out, the same for every seed. All images become RGB unless all are grey, and
    what is transparent becomes grey.

    Grey images of 16 or 32 bits are divided by the largest training value, so that a sensor with 12 bits fills the range too.
    Of colours with 16 bits, Pillow reads the upper 8, so they are refused if none reaches half of that range.

    The pixels may take 256 MiB or 100 times the size of the image files, whichever is larger, after ``image_size`` has shrunk
    them. One image may have 179 million pixels, which is Pillow's limit.
    """
    require(len(features) <= 1, "problem.features", features, "a list with the one column of images")
    require(image_size is None or 1 <= image_size <= 4096, "problem.image_size", image_size, "in [1, 4096]")
    splits = _splits(name, folder, subset)
    train = splits["train"]
    image = _column(train, "problem.features", next(iter(features), None), "Image")
    label = _column(train, "problem.label", label, "ClassLabel")
    require(_type_of(train, image) == "Image", "problem.features", image, "a column of images")
    if site is not None:
        require_one_of([column for column in train.column_names if column not in (image, label)], "problem.site", site)
    names, owners = np.unique(_values(train, site) if site else [name] * len(train), return_inverse=True)
    labelled = (splits[split] for split in _TEST_SPLITS if split in splits and -1 not in splits[split].unique(label))
    test = next(labelled, None)
    if test is None:
        held_out = held_out_rows(owners, _values(train, label), seed=0)
        test = train.select(np.flatnonzero(held_out))
        train = train.select(np.flatnonzero(~held_out))
        owners = owners[~held_out]
    pixels = decoded_images([train, test], image, image_size)
    x_train, x_test = np.split(pixels, [len(train)])
    images = images_from_arrays(x_train, _values(train, label), x_test, _values(test, label), "channels_last")
    return Sites(images, [str(owner) for owner in names], [np.flatnonzero(owners == i) for i in range(len(names))])


def _splits(name: str, folder: str | None, subset: str | None) -> dict[str, Any]:
    """Load the splits in the order that flwr-datasets gives them, but without it: its telemetry would report the source."""
    source = name if folder is None else str(user_path(folder).resolve())
    require(folder is None or Path(source).is_dir(), "problem.data_dir", folder, "a folder with a copy of the data set")
    try:
        from datasets import load_dataset  # noqa: PLC0415 (comes with flwr-datasets, and is slow to import)

        if Path(source).is_dir():
            check_files(Path(source), list(files_below(Path(source))))
        splits = dict(load_dataset(path=source, name=subset).shuffle(seed=_SHUFFLE_SEED))
    except (ConfigurationError, MemoryError):
        raise
    except Exception as error:  # the libraries raise many kinds, and their text says which
        why = " ".join(f"{type(error).__name__}: {error}".split())
        install = ' (pip install "flwr-datasets>=0.6,<0.7")' if isinstance(error, ImportError) else ""
        raise ConfigurationError(
            f"problem.data {name!r} must be readable by Hugging Face's datasets{install}, from the "
            f"network or from a copy of its repository in problem.data_dir, got {why[:300]}"
        ) from error
    require("train" in splits, "problem.data", name, f"a data set with a split 'train' beside {', '.join(splits)}")
    return splits


def _type_of(rows: Any, column: str) -> str:
    return type(rows.features[column]).__name__


def _column(rows: Any, field: str, given: str | None, type_name: str) -> str:
    """Return the ``given`` column, or else the only one of a type."""
    candidates = [column for column in rows.column_names if _type_of(rows, column) == type_name]
    column = candidates[0] if given is None and len(candidates) == 1 else given
    require(column in rows.column_names, field, given, f"one of the columns {', '.join(rows.column_names)}")
    return str(column)


def _values(rows: Any, column: str) -> np.ndarray:
    values = rows.select_columns(column)[:][column]
    require(None not in values, f"the column {column!r}", None, "filled in every row")
    return np.asarray(values)
