"""What ByzFL's benchmark does otherwise than the problem ``classification``."""

from torch import Tensor, nn

from flwr_robustcomp.simulations.problems import Classification, Relabel

_MOMENTUM = 0.9


class MomentumFromZero(Classification):
    """A node's momentum starts at its first gradient, and in ByzFL at zero. A shorter first gradient gives the latter."""

    def train(self, partition: int, model: dict[str, Tensor], relabel: Relabel, round_: int) -> dict[str, Tensor]:
        """Return the gradient on a minibatch."""
        gradient = super().train(partition, model, relabel, round_)
        return {name: (1 - _MOMENTUM) * array for name, array in gradient.items()} if round_ == 1 else gradient


class Standardise(nn.Module):
    """Give MNIST's pixels a mean of 0 and a variance of 1, as ByzFL does."""

    def forward(self, images: Tensor) -> Tensor:
        """Return the standardised images."""
        return (images - 0.1307) / 0.3081


def network() -> nn.Module:
    """Return ByzFL's ``fc_mnist``, with 24 hidden units instead of 100."""
    return nn.Sequential(Standardise(), nn.Flatten(), nn.Linear(784, 24), nn.ReLU(), nn.Linear(24, 10))
