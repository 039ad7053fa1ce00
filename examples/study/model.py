"""A network for the 8 x 8 digits."""

from torch import nn


def network() -> nn.Module:
    """Return any module that maps a batch of images to logits."""
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.LayerNorm(64), nn.ReLU(), nn.Linear(64, 10))
