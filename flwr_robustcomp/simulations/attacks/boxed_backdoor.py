"""A backdoor that is trained inside the honest updates' range."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from torch import Tensor

from flwr_robustcomp.clients import BackdoorTrigger
from flwr_robustcomp.clients.attacks.labels import DEFAULT_PATTERN
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations.attacks.base import Collusion, Seen, oracle_of, row_lengths

_STEPS, _RATE = 6, 0.2
"""The steps of training in a round, and how far each moves a weight, as a share of its honest range."""


@dataclass(frozen=True)
class BoxedBackdoor(Collusion):
    """Train a backdoor from the honest mean, within the honest range of every weight and the honest norm of every array.

    Parameters
    ----------
    target, size, share, pattern
        As for `BackdoorTrigger`. A scenario marks the examples with them. For your own `ColludingGrid`, do that with the
        methods ``stamp`` and ``relabel`` of ``trigger``, and pass ``backdoor=True`` to `AttackerData.of_classifier`.

    Notes
    -----
    This is projected gradient descent, as in Wang et al. 2020, with a box in addition to their ball. The steps follow the
    gradient's sign, so they need no learning rate. The more the honest nodes differ, the more room the box leaves.

    In the problem ``classification``, the attackers hold 1,000 training examples.

    Examples
    --------
    >>> from flwr_robustcomp.simulations.attacks import BoxedBackdoor
    >>> BoxedBackdoor(target=3).trigger.target
    3
    """

    target: int = 0
    size: int = 2
    share: float = 0.5
    pattern: str = field(default=DEFAULT_PATTERN, kw_only=True)
    trigger: BackdoorTrigger = field(init=False, repr=False, compare=False)

    name: ClassVar[str] = "boxed-backdoor"
    needs_oracle: ClassVar[bool] = True

    def __post_init__(self) -> None:
        object.__setattr__(self, "trigger", BackdoorTrigger(self.target, self.size, self.share, pattern=self.pattern))

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the update that all attackers send, shape (d,), and ``state`` unchanged."""
        oracle, sizes = oracle_of(seen), list(seen.array_sizes) or [seen.honest.shape[1]]
        low, high = seen.honest.aminmax(dim=0)
        shortest = torch.zeros_like(low).clamp(low, high)
        radii = [torch.linalg.vector_norm(array, dim=1).median() for array in torch.split(seen.honest, sizes, 1)]
        update = seen.mean
        for _ in range(_STEPS):
            if (gradient := oracle.gradient(oracle.moved(update))) is None:
                raise ConfigurationError(f"data.gradient must be given for the attack {self.name!r}, got None")
            update = (update + _RATE * (high - low) * seen.sketch(gradient).sign()).clamp(low, high)
            update = torch.cat(list(map(_within, torch.split(update, sizes), torch.split(shortest, sizes), radii)))
        return update, state


def _within(array: Tensor, shortest: Tensor, radius: Tensor) -> Tensor:
    """Move an array towards ``shortest``, the box's point nearest to zero, until its norm is at most ``radius``."""
    distance = row_lengths(array - shortest)
    along = shortest @ (array - shortest) / distance
    reach = (along**2 + radius**2 - shortest @ shortest).clamp_min(0).sqrt() - along
    return torch.lerp(shortest, array, (reach / distance).clamp(0, 1))
