"""Random crops and flips of training images."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from flwr_robustcomp.errors import require


@dataclass(frozen=True, kw_only=True)
class Augmentation:
    """The usual augmentation for CIFAR-10, with draws of its own for each image.

    Attributes
    ----------
    crop_padding : int
        Pad an image with this many black pixels on each side, and crop it to its size at a random place.
    flip : bool
        Whether to mirror an image from left to right with a probability of one half.
    """

    crop_padding: int = 0
    flip: bool = False

    def check(self, shape: tuple[int, int, int]) -> None:
        """Raise `ConfigurationError` unless every crop keeps a part of an image of this ``shape``."""
        side = min(shape[1:])
        require(0 <= self.crop_padding < side, "problem.crop_padding", self.crop_padding, f"in [0, {side - 1}]")

    def __call__(self, images: Tensor, rng: np.random.Generator) -> Tensor:
        """Return changed copies of ``images``, shape (n, channels, height, width); the images themselves if nothing is set."""
        count, _, height, width = images.shape
        if self.crop_padding:
            padded = functional.pad(images, 4 * [self.crop_padding])
            crops = padded.unfold(2, height, 1).unfold(3, width, 1)  # (n, channels, top, left, height, width)
            top, left = torch.from_numpy(rng.integers(2 * self.crop_padding + 1, size=(2, count))).to(images.device)
            images = crops[torch.arange(count, device=images.device), :, top, left]
        if self.flip:
            flipped = torch.from_numpy(rng.random((count, 1, 1, 1)) < 0.5).to(images.device)
            images = torch.where(flipped, images.flip(-1), images)
        return images
