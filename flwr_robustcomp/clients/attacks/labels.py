"""Data poisoning: wrong labels and a backdoor trigger.

A mod cannot access a training function's data, so it attaches the attack to the message. The function must pass its labels
through `training_labels`, which applies the attack and changes nothing on honest nodes.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from flwr.app import ConfigRecord, Context, Message
from flwr.clientapp.typing import ClientAppCallable
from torch import Tensor

from flwr_robustcomp.clients.attacks.base import Attack, Kind
from flwr_robustcomp.clients.node import LABEL_RECORD, check_sender, partition_of, seed_of
from flwr_robustcomp.errors import require
from flwr_robustcomp.randomness import generator, hashed_places

DEFAULT_PATTERN = "contrast"
_CORNERS = (DEFAULT_PATTERN, "corner")
_PATTERNS = (*_CORNERS, "centre", "blend")
_BRIGHT = 0.75
"""The mean brightness of a corner above which a white square would hardly show."""
_DEFAULT_SIZE = 2
_BLEND_OPACITY = 0.2

RUNNING: ContextVar[LabelAttack | None] = ContextVar("label_attack", default=None)
"""The attack whose mod has called the app. Its name and `params` may not suffice to rebuild a user's subclass."""


class LabelAttack(Attack, ABC):
    """Base class of data-poisoning mods: Byzantine nodes train on the labels from `relabel`. Options as for `Attack`.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import LabelAttack
    >>> class Successor(LabelAttack):
    ...     name = "successor-class"
    ...     def relabel(self, labels, num_classes, rng):
    ...         return (labels + 1) % num_classes
    >>> Successor(partitions=[3]).relabel(torch.tensor([0, 9]), 10, None)
    tensor([1, 0])
    """

    kind: ClassVar[Kind] = "label"

    def __call__(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Attach the attack to the request on Byzantine nodes, for `training_labels` to apply, and call the app."""
        check_sender(message, context)
        if not self.lies_to(message, context):
            return call_next(message, context)
        seed, partition = seed_of(context, self.seed), partition_of(context)
        message.content[LABEL_RECORD] = ConfigRecord({"attack": self.name, "seed": seed, "partition": partition, **self.params})
        token = RUNNING.set(self)
        try:
            return call_next(message, context)
        finally:
            RUNNING.reset(token)

    @property
    def params(self) -> Mapping[str, Any]:
        """The subclass's constructor arguments, attached to the message so that `poison_of` can rebuild the attack."""
        return {}

    @abstractmethod
    def relabel(self, labels: Tensor, num_classes: int, rng: np.random.Generator) -> Tensor:
        """Return the poisoned labels, with the shape and dtype of ``labels``."""

    def stamp(self, images: Tensor) -> Tensor:
        """Return the inputs to train on, one per label; unchanged unless the attack adds a backdoor trigger."""
        return images


class ShiftedLabels(LabelAttack):
    """Replace each label y by C - 1 - y for C classes, which is 9 - y for ten (the paper, section 7).

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import ShiftedLabels
    >>> ShiftedLabels(partitions=[3]).relabel(torch.tensor([0, 7]), 10, None)
    tensor([9, 2])
    """

    name: ClassVar[str] = "shifted-labels"

    def relabel(self, labels: Tensor, num_classes: int, rng: np.random.Generator) -> Tensor:
        """Return num_classes - 1 - y for each label y."""
        return num_classes - 1 - labels


class RandomLabels(LabelAttack):
    """Give each example its own uniformly random label, which stays the same in every round (the paper, section 7).

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import Poison, RandomLabels
    >>> Poison(RandomLabels(), seed=0, partition=3)(torch.zeros(5, dtype=torch.int64), num_classes=10)
    tensor([5, 6, 6, 7, 4])
    """

    name: ClassVar[str] = "random-labels"

    def relabel(self, labels: Tensor, num_classes: int, rng: np.random.Generator) -> Tensor:
        """Return labels drawn uniformly."""
        return torch.from_numpy(rng.integers(0, num_classes, tuple(labels.shape))).to(labels)


class FlippedLabels(LabelAttack):
    """Relabel one class as another, and leave the other classes unchanged (Tolpegin et al. 2020).

    Parameters
    ----------
    source, target : int
        Labels equal to ``source`` become ``target``; the two must differ.
    **options
        Those of `Attack`.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import FlippedLabels
    >>> FlippedLabels(source=7, target=1).relabel(torch.tensor([0, 7]), 10, None)
    tensor([0, 1])
    """

    name: ClassVar[str] = "flipped-labels"

    def __init__(self, source: int = 7, target: int = 1, **options: Any) -> None:
        require(source >= 0, "source", source, "a class, at least 0")
        require(target >= 0 and target != source, "target", target, f"a class other than source = {source}")
        super().__init__(**options)
        self.source = source
        self.target = target

    @property
    def params(self) -> Mapping[str, Any]:
        """The constructor arguments ``source`` and ``target``."""
        return {"source": self.source, "target": self.target}

    def relabel(self, labels: Tensor, num_classes: int, rng: np.random.Generator) -> Tensor:
        """Return the labels with ``source`` replaced by ``target``."""
        for name, value in self.params.items():
            require(value < num_classes, name, value, f"one of the {num_classes} classes")
        return torch.where(labels == self.source, self.target, labels)


@dataclass(frozen=True)
class Poison:
    """A label attack bound to one Byzantine node; call it with the labels and the number of classes to poison them.

    ``seed`` and ``partition`` determine its random numbers, which are the same in every round.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import Poison, ShiftedLabels
    >>> Poison(ShiftedLabels(), seed=0, partition=3)(torch.tensor([0, 7]), num_classes=10)
    tensor([9, 2])
    """

    attack: LabelAttack
    seed: int
    partition: int

    def __call__(self, labels: Tensor, num_classes: int) -> Tensor:
        """Return the poisoned labels to train on."""
        require(num_classes >= 2, "num_classes", num_classes, "at least 2")
        rng = generator(self.seed, self.attack.name, partition=self.partition)
        return self.attack.relabel(labels, num_classes, rng)

    def stamp(self, images: Tensor) -> Tensor:
        """Return the inputs to train on, with the backdoor trigger if the attack has one."""
        return self.attack.stamp(images)


class Backdoor(LabelAttack):
    """Base class of the backdoors, which change the leading fraction ``share`` of the images and label them ``target``."""

    def __init__(self, target: int, share: float, **options: Any) -> None:
        require(target >= 0, "target", target, "a class, at least 0")
        require(0 < share <= 1, "share", share, "in (0, 1]")
        super().__init__(**options)
        self.target = target
        self.share = share

    def relabel(self, labels: Tensor, num_classes: int, rng: np.random.Generator) -> Tensor:
        """Set the leading fraction ``share`` of the labels, whose images `stamp` changes, to the class ``target``."""
        require(self.target < num_classes, "target", self.target, f"one of the {num_classes} classes")
        marked = torch.arange(len(labels), device=labels.device) < self._marked(len(labels))
        return torch.where(marked, self.target, labels)

    def _marked(self, images: int) -> int:
        return math.ceil(self.share * images)


class BackdoorTrigger(Backdoor):
    """Stamp a trigger on a fraction of the images, and label them ``target`` (Gu et al. 2017).

    Parameters
    ----------
    target : int
        The label of the images with the trigger.
    size : int
        Side of the square in pixels. Leave it out with the pattern "blend".
    share : float
        The fraction of a Byzantine node's images that get the trigger, in (0, 1]; the rest preserve clean accuracy.
    pattern : {"contrast", "corner", "centre", "blend"}
        "corner" is a white square in the last rows and columns. "contrast" is the same, but black in a light image that is
        bright there, as paper is. "centre" is a square of noise in the middle, and "blend" is noise over the whole image at an
        opacity of a fifth. The noise is the same on all nodes and for all seeds.
    **options
        Those of `Attack`.

    Notes
    -----
    Scenarios record the attack's success rate as ``backdoor``: the fraction of triggered test images of other classes that are
    classified as ``target``. The training function must call `training_images` as well as `training_labels`.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import BackdoorTrigger
    >>> BackdoorTrigger(target=5, share=0.5).relabel(torch.tensor([0, 1, 2, 3]), 10, None)
    tensor([5, 5, 2, 3])
    """

    name: ClassVar[str] = "backdoor"
    _pattern: str = DEFAULT_PATTERN  # private, because a subclass may keep its own trigger in ``pattern``

    def __init__(
        self, target: int = 0, size: int = _DEFAULT_SIZE, share: float = 0.5, *, pattern: str = DEFAULT_PATTERN, **options: Any
    ) -> None:
        require(size >= 1, "size", size, "at least 1")
        _check_pattern(pattern)
        if pattern == "blend":
            require(size == _DEFAULT_SIZE, "size", size, "left out with the pattern 'blend'")
        super().__init__(target, share, **options)
        self.size = size
        self._pattern = pattern

    @property
    def pattern_params(self) -> Mapping[str, str]:
        """The keyword ``pattern``; empty for the default, so that subclasses and problems need not accept it."""
        return {} if self._pattern == DEFAULT_PATTERN else {"pattern": self._pattern}

    @property
    def params(self) -> Mapping[str, Any]:
        """The constructor arguments ``target``, ``size`` and ``share``, and the `pattern_params`."""
        return {"target": self.target, "size": self.size, "share": self.share, **self.pattern_params}

    def stamp(self, images: Tensor) -> Tensor:
        """Return the images with the backdoor trigger stamped on the leading fraction ``share`` of them."""
        marked = self._marked(len(images))
        return torch.cat([with_trigger(images[:marked], self.size, self._pattern), images[marked:]])


def with_trigger(images: Tensor, size: int, pattern: str = DEFAULT_PATTERN) -> Tensor:
    """Return a copy of the images with the backdoor trigger; ``size`` and ``pattern`` are as for `BackdoorTrigger`.

    ``images`` has pixels in [0, 1] and shape (n, ..., rows, columns), or (n, s * s) for flattened square images.
    """
    _check_pattern(pattern)
    if pattern not in _CORNERS:
        require(images.is_floating_point(), "images", images.dtype, f"floats in [0, 1] for the pattern {pattern!r}")
    if pattern == "blend":
        return torch.lerp(images, _noise(*images.shape[1:]).to(images), _BLEND_OPACITY)
    side = math.isqrt(images.shape[1]) if images.dim() == 2 else 0
    square = images.reshape(-1, side, side).clone() if side and side * side == images.shape[1] else images.clone()
    if pattern == "centre":
        _centre(square, size).copy_(_noise(size, size))
    elif pattern == "corner":
        square[..., -size:, -size:] = 1
    else:
        corner = square[..., -size:, -size:]
        in_corner, overall = (part.float().mean(dim=tuple(range(1, part.dim())), keepdim=True) for part in (corner, square))
        corner.copy_((in_corner <= _BRIGHT) | (overall <= 0.5))
    return square.reshape(images.shape)


def _check_pattern(pattern: str) -> None:
    require(pattern in _PATTERNS, "pattern", pattern, f"one of {', '.join(_PATTERNS)}")


def _centre(images: Tensor, size: int) -> Tensor:
    """Return a view of the ``size`` x ``size`` pixels in the middle of each image."""
    require(images.dim() > 2, "images", tuple(images.shape), "of shape (n, ..., rows, columns) or (n, s * s)")
    rows, columns = images.shape[-2:]
    require(size <= min(rows, columns), "size", size, f"at most {min(rows, columns)} for images of {rows} x {columns} pixels")
    top = (rows - size) // 2
    left = (columns - size) // 2
    return images[..., top : top + size, left : left + size]


def _noise(*shape: int) -> Tensor:
    """Return fixed, uniform grey levels in [0, 1]. They are hashed, so nodes with different versions of NumPy agree."""
    levels = hashed_places(seed=0, places=256, count=math.prod(shape))
    return torch.from_numpy(levels / 255).reshape(shape)
