"""ByzFL's network ``fc_mnist``, with 24 hidden units instead of 100."""

from torch import Tensor, nn


class Standardise(nn.Module):
    """Give MNIST's pixels a mean of 0 and a variance of 1, as ByzFL does."""

    def forward(self, images: Tensor) -> Tensor:
        """Return the standardised images."""
        return (images - 0.1307) / 0.3081


def network() -> nn.Module:
    """Return the network."""
    return nn.Sequential(Standardise(), nn.Flatten(), nn.Linear(784, 24), nn.ReLU(), nn.Linear(24, 10))
