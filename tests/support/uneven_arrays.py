"""A model whose arrays differ in size and scale, and honest updates of it."""

import torch

from flwr_robustcomp.compressors.packing.layout import Layout

SHAPES = {"conv": (72, 200), "bias": (7,), "mask": (40, 40), "head": (9, 130)}
MODEL = {name: torch.zeros(shape) for name, shape in SHAPES.items()}
LAYOUT = Layout.of(MODEL)
PLACES = {slot.name: slice(slot.start, slot.stop) for slot in LAYOUT.compressed}


def honest(rng):
    x = rng.standard_normal(LAYOUT.dim) + 0.3
    x[PLACES["conv"]] *= 100
    x[PLACES["mask"]] = 0
    return x
