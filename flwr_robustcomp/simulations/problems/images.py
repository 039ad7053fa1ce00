"""Containers for labelled images: channels first, and stored as bytes until used."""

from __future__ import annotations

import functools
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from flwr_robustcomp.errors import ConfigurationError, require

__all__ = ["Images", "Split"]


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
