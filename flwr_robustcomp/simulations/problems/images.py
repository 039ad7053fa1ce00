"""Labelled images, and their conversion from NumPy arrays in the usual layouts."""

from __future__ import annotations

import contextlib
import functools
import math
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from flwr_robustcomp._internal.tables import plain_text
from flwr_robustcomp.errors import ConfigurationError, require, require_one_of


@dataclass(frozen=True)
class Split:
    """The training or the test split of an image data set.

    Attributes
    ----------
    pixels : Tensor, shape (n, channels, height, width), uint8
        Bytes take a quarter of float32's memory: 47 MB for MNIST. Other data are stored as float32.
    labels : Tensor, shape (n,), int64
        In [0, classes).
    """

    pixels: Tensor
    labels: Tensor

    def __len__(self) -> int:
        """Return the number of images."""
        return len(self.labels)

    def take(self, index: Tensor | npt.ArrayLike) -> Split:
        """Return the images and labels at ``index``, in that order."""
        rows = np.asarray(index)  # NumPy copies whole images, and torch each pixel
        return Split(torch.from_numpy(self.pixels.numpy()[rows]), torch.from_numpy(self.labels.numpy()[rows]))


@dataclass(frozen=True)
class Images:
    """A data set for classification.

    Attributes
    ----------
    train, test : Split
        At least one image each, all of one shape.
    white : float
        The pixel value that is scaled to 1: 255 for bytes, 16 for scikit-learn's digits.
    flat : bool
        Whether the examples were given as flat rows of unknown height and width.
    """

    train: Split
    test: Split
    white: float = 255.0
    flat: bool = False

    def __post_init__(self) -> None:
        for name, split in (("training", self.train), ("test", self.test)):
            if split.pixels.ndim != 4 or len(split.pixels) != len(split.labels) or not len(split):
                raise ConfigurationError(
                    f"{name} images must be of shape (n, channels, height, width) with n labels, n at least 1, "
                    f"got {tuple(split.pixels.shape)} and {len(split.labels)} labels"
                )
            low, high = int(split.labels.min()), int(split.labels.max())
            require(0 <= low and high < self.classes, f"{name} labels", (low, high), f"in [0, {self.classes - 1}]")
        shapes = {tuple(split.pixels.shape[1:]) for split in (self.train, self.test)}
        require(len(shapes) == 1, "shape of training and test images", sorted(shapes), "one and the same")
        require(self.classes >= 2, "training labels", self.classes, "of at least 2 classes")

    @functools.cached_property
    def classes(self) -> int:
        """The number of classes: the largest training label plus one."""
        return int(self.train.labels.max()) + 1

    @property
    def shape(self) -> tuple[int, int, int]:
        """The shape of one image: (channels, height, width)."""
        channels, height, width = self.train.pixels.shape[1:]
        return channels, height, width

    def scaled(self, pixels: Tensor) -> Tensor:
        """Return pixels as float32, divided by the data set's full-intensity value, such as 255 for bytes."""
        return pixels.to(torch.float32, copy=True).div_(self.white)


_USUAL_CHANNELS = 4


def images_from_arrays(
    x_train: np.ndarray, y_train: np.ndarray, x_test: np.ndarray, y_test: np.ndarray, data_format: str | None = None
) -> Images:
    """Build a data set from NumPy arrays; raise `ConfigurationError` if they are invalid or their layout is ambiguous.

    Parameters
    ----------
    x_train, x_test : numpy.ndarray
        Shape (n, height, width), optionally with a channel axis first or last, or (n, features). A row of k^2 features becomes
        a grey k x k image. uint8 is divided by 255. Floats that lie in [0, 1] or include negative values are not rescaled.
        Anything else is divided by the largest absolute value in ``x_train``.
    y_train, y_test : numpy.ndarray
        Whole numbers, strings or one-hot rows. Classes are numbered from 0 in sorted order, also for an attack's ``target``.
    data_format : {"channels_first", "channels_last"}, optional
        By default inferred from the shape.
    """
    train, test = _pixels("x_train", x_train, data_format), _pixels("x_test", x_test, data_format)
    require(train.dtype == test.dtype, "x_test", str(x_test.dtype), f"of the type of x_train, {x_train.dtype}")
    train_labels, test_labels = _class_indices(_labels("y_train", y_train, len(train)), _labels("y_test", y_test, len(test)))
    flat = x_train.ndim == 2 and train.shape[2] == 1
    return Images(Split(train, train_labels), Split(test, test_labels), _white(x_train), flat)


def _pixels(name: str, x: np.ndarray, data_format: str | None) -> Tensor:
    """Validate images, and return a copy of shape (n, channels, height, width), uint8 or float32. Errors cite ``name``."""
    valid = x.dtype.kind in "biuf" and x.ndim in (2, 3, 4) and x.size > 0
    require(valid, name, f"{x.dtype} {x.shape}", "numbers in 2 to 4 axes, with the examples along the first")
    if x.ndim == 2:
        side = math.isqrt(x.shape[1])
        x = x.reshape(len(x), 1, side if side**2 == x.shape[1] else 1, -1)
    elif x.ndim == 3:
        x = x[:, None]
    elif _channels_are_last(name, x.shape, data_format):
        x = x.transpose(0, 3, 1, 2)
    with np.errstate(over="ignore"):
        x = np.array(x, np.uint8 if x.dtype == np.uint8 else np.float32, order="C")
    _require_all(np.isfinite(x), name, x, "finite")
    return torch.from_numpy(x)


def _channels_are_last(name: str, shape: tuple[int, ...], data_format: str | None) -> bool:
    if data_format is not None:
        require_one_of(("channels_first", "channels_last"), "data_format", data_format)
        return data_format == "channels_last"
    _, first, middle, last = shape
    # Few channels and a square image are one vote each.
    for_first, for_last = (first <= _USUAL_CHANNELS) + (middle == last), (last <= _USUAL_CHANNELS) + (first == middle)
    if for_first == for_last:
        raise ConfigurationError(
            f"{name} of shape {shape} is ambiguous, its channels could be first or last: "
            'add data_format="channels_first" or "channels_last" to np.savez'
        )
    return for_last > for_first


def _white(x: np.ndarray) -> float:
    if x.dtype == np.uint8:
        return 255.0
    low, high = float(x.min()), float(x.max())
    return 1.0 if x.dtype.kind == "f" and low < 0 else max(1.0, high, -low)


def _labels(name: str, y: np.ndarray, count: int) -> np.ndarray:
    """Validate ``count`` labels, and return each as an integer or string; one-hot rows become indices. Errors cite ``name``."""
    if y.ndim == 2 and len(y) == count and y.shape[1] > 1 and y.dtype.kind in "biuf":
        _require_all(((y == 1).sum(axis=1) == 1) & ((y != 0).sum(axis=1) == 1), name, y, "one-hot")
        y = y.argmax(axis=1)
    valid = y.size == count and y.dtype.kind in "biufSU"
    require(valid, name, f"{y.dtype} {y.shape}", f"a label or a one-hot row for each of the {count} examples")
    y = y.reshape(-1)
    if y.dtype.kind in "SU":
        with contextlib.suppress(ValueError, OverflowError):
            return y.astype(np.int64)  # "10" comes after "9"
        texts = np.char.decode(y, "utf-8", "backslashreplace") if y.dtype.kind == "S" else y
        return np.array([plain_text(text) for text in texts.tolist()], str)
    if y.dtype.kind == "f":
        _require_all(np.isfinite(y) & (y == y.round()), name, y, "whole numbers")
    return y.astype(np.int64)


def _class_indices(train: np.ndarray, test: np.ndarray) -> tuple[Tensor, Tensor]:
    known = np.isin(test, train)
    if train.dtype.kind == test.dtype.kind == "i":  # a small training set can miss a class between others
        known |= (train.min() < test) & (test < train.max())
    _require_all(known, "y_test", test, "classes of y_train")
    indices = torch.from_numpy(np.unique(np.concatenate([train, test]), return_inverse=True)[1]).long()
    return indices[: len(train)], indices[len(train) :]


def _require_all(valid: np.ndarray, name: str, values: np.ndarray, allowed: str) -> None:
    if not valid.all():
        first = np.unravel_index(valid.argmin(), valid.shape)
        raise ConfigurationError(f"{name} must be {allowed}, got {values[first].tolist()!r} in {name}[{first[0]}]")
