"""Image classification sets from the Hugging Face Hub, or from a copy of one in a folder."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any

import numpy as np

from flwr_robustcomp._internal.files import files_below
from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.errors import ConfigurationError, require, require_one_of
from flwr_robustcomp.simulations.problems.arrays import images_from_arrays
from flwr_robustcomp.simulations.problems.image_columns import decoded_images
from flwr_robustcomp.simulations.problems.sites import Sites, held_out_rows
from flwr_robustcomp.simulations.problems.unpacking import check_files

__all__ = ["is_hub_name", "load_hub"]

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
