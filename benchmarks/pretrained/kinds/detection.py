"""Object detection in synthetic scenes, with heads for objectness, box and class on a grid of cells."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.pretrained.tasks import (
    Task,
    decaying,
    dirichlet_shares,
    equal_shares,
    fashion,
)

_SIDE = 40
_STRIDE = 8
_GRID = _SIDE // _STRIDE
_ITEMS = 2  # in a scene
_SITES = 5
_SITE_SCENES = 800
_TEST_SCENES = 1000


def _scene(items: Tensor, rng: np.random.Generator) -> tuple[Tensor, Tensor]:
    """Paste items at random sizes, each into its own quadrant; return the scene and their boxes (x, y, width, height)."""
    scene = torch.zeros(_SIDE, _SIDE)
    half = _SIDE // 2
    boxes = []
    for item, quadrant in zip(items, rng.choice(4, len(items), replace=False), strict=True):
        width, height = rng.integers(12, half + 1, 2).tolist()
        left = half * (quadrant % 2) + rng.integers(half - width + 1)
        top = half * (quadrant // 2) + rng.integers(half - height + 1)
        resized = functional.interpolate(item[None, None] / 255, (height, width), mode="bilinear")
        scene[top : top + height, left : left + width] = resized
        boxes.append([left + width / 2, top + height / 2, width, height])
    return scene, torch.tensor(boxes, dtype=torch.float32) / _STRIDE


class _Detector(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        blocks = [
            nn.Sequential(nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs), nn.SiLU())
            for inputs, outputs, stride in ((1, 8, 2), (8, 24, 2), (24, 48, 2), (48, 48, 1))
        ]
        self.backbone = nn.Sequential(*blocks)
        self.objectness = nn.Linear(48, 1)
        self.box = nn.Linear(48, 4)
        self.classes = nn.Linear(48, 10)
        nn.init.constant_(self.objectness.bias, -2.5)  # few cells hold an item

    def forward(self, scenes: Tensor) -> Tensor:
        """Return each cell's objectness, box and class logits, shape (scenes, cells, 1 + 4 + 10). Boxes count in cells."""
        features = self.backbone(scenes[:, None]).flatten(2).mT
        offsets, log_sizes = self.box(features).chunk(2, dim=2)
        cells = torch.arange(_GRID**2)
        corners = torch.stack([cells % _GRID, cells // _GRID], dim=1)
        centres = corners + offsets.sigmoid()
        return torch.cat([self.objectness(features), centres, log_sizes.exp(), self.classes(features)], dim=2)


def _detection_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the loss of all cells' objectness, and of the box and class in each item's cell. A target is a box and a class."""
    boxes = targets[..., :4]
    labels = targets[..., 4].long()
    cells = _GRID * boxes[..., 1].long() + boxes[..., 0].long()  # (scenes, items)
    occupied = torch.zeros(outputs.shape[:2]).scatter_(1, cells, 1.0)
    responsible = outputs.take_along_dim(cells[..., None], dim=1)
    objectness_loss = functional.binary_cross_entropy_with_logits(outputs[..., 0], occupied)
    box_loss = functional.l1_loss(responsible[..., 1:5], boxes)
    class_loss = functional.cross_entropy(responsible[..., 5:].mT, labels)
    return 5 * objectness_loss + 2 * box_loss + class_loss


def _intersection_over_union(boxes: Tensor, others: Tensor) -> Tensor:
    centres, sizes = boxes.chunk(2, dim=-1)
    other_centres, other_sizes = others.chunk(2, dim=-1)
    starts = torch.maximum(centres - sizes / 2, other_centres - other_sizes / 2)
    ends = torch.minimum(centres + sizes / 2, other_centres + other_sizes / 2)
    intersection = (ends - starts).clamp(min=0).prod(dim=-1)
    union = sizes.prod(dim=-1) + other_sizes.prod(dim=-1) - intersection
    return intersection / union


def _recall(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the share of items that one of the scene's two best peaks finds, with the right class and an IoU over 0.5."""
    objectness = outputs[..., 0].sigmoid().view(-1, _GRID, _GRID)
    is_peak = objectness == functional.max_pool2d(objectness, 3, 1, 1)
    best_cells = torch.where(is_peak, objectness, 0).flatten(1).topk(_ITEMS).indices
    detections = outputs.take_along_dim(best_cells[..., None], dim=1)[:, None]  # (scenes, 1, detections, 15)
    items = targets[:, :, None]  # (scenes, items, 1, 5)
    overlaps = _intersection_over_union(detections[..., 1:5], items[..., :4]) > 0.5
    same_class = detections[..., 5:].argmax(dim=-1) == items[..., 4]
    return (overlaps & same_class).any(dim=2).float().mean()


def detection(data: Path, seed: int) -> Task:
    """Find two Fashion-MNIST items in each scene, on five sites with non-IID classes. The accuracy is the recall."""
    images, labels = fashion(data)
    rng = np.random.default_rng(seed)
    site_items = [rng.choice(share, (_SITE_SCENES, _ITEMS)) for share in dirichlet_shares(labels, seed, 1.0, _SITES)]
    test_items = 50_000 + np.arange(_TEST_SCENES * _ITEMS).reshape(-1, _ITEMS)
    items = torch.tensor(np.concatenate([*site_items, test_items]))
    scenes, boxes = map(torch.stack, zip(*(_scene(images[rows], rng) for rows in items), strict=True))
    targets = torch.cat([boxes, labels[items, None]], dim=2)
    held_out = np.arange(_SITES * _SITE_SCENES, len(scenes))
    model = _Detector()

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        return model(scenes[rows]), targets[rows]

    def score() -> dict[str, float]:
        outputs, truth = predict(held_out)
        return {"loss": _detection_loss(outputs, truth).item(), "accuracy": _recall(outputs, truth).item()}

    shares = equal_shares(_SITES * _SITE_SCENES, _SITES)
    return Task(model, predict, shares, held_out, decaying(0.01, 20), seed, loss=_detection_loss, score=score, scored_rounds=3)
