"""Gradient ascent, disguised with the statistics of the honest updates."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from flwr_robustcomp.clients.attacks.gradients import with_length_of
from flwr_robustcomp.errors import require, require_one_of
from flwr_robustcomp.simulations.attacks.base import Collusion, Seen

__all__ = ["HiddenAscent"]


@dataclass(frozen=True)
class HiddenAscent(Collusion):
    """Send gradient-ascent updates whose norm and inner products with the honest updates look honest in every model array.

    Parameters
    ----------
    per : {"array", "coordinate"}
        With "coordinate", the updates also mimic the honest magnitude in each coordinate, to evade coordinate-wise rules.
    agreement : float
        In [-1, 1]: scales the inner products with honest updates. At 1, they match those among the honest updates.

    Notes
    -----
    The ascent direction is the Byzantine node's gradient, projected off the span of the honest updates. The part within that
    span has, with each honest update, ``agreement`` times that update's mean inner product with the other honest ones.

    Examples
    --------
    >>> from flwr_robustcomp.simulations import Scenario
    >>> Scenario(attack={"name": "hidden-ascent", "per": "coordinate"}).attack.params
    {'per': 'coordinate'}
    """

    per: Literal["array", "coordinate"] = "array"
    agreement: float = 1.0

    name: ClassVar[str] = "hidden-ascent"
    needs_gradient: ClassVar[bool] = True

    def __post_init__(self) -> None:
        require_one_of(("array", "coordinate"), "per", self.per)
        require(-1 <= self.agreement <= 1, "agreement", self.agreement, "in [-1, 1]")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return gradient-ascent updates, (b, d), that mimic the honest norms and inner products, and ``state`` unchanged."""
        sizes = list(seen.array_sizes) or [seen.honest.shape[1]]
        arrays = map(self._hidden, torch.split(seen.honest, sizes, 1), torch.split(seen.own, sizes, 1))
        return torch.cat(list(arrays), dim=1), state

    def _hidden(self, honest: Tensor, uphill: Tensor) -> Tensor:
        """Return the b attackers' gradient-ascent updates for one model array of n entries, disguised as honest; shape (b, n).

        ``uphill``, (b, n), holds their ascent directions. The results mimic the norms and inner products of ``honest``, (h, n).
        """
        gram = (honest @ honest.T).double()
        if not gram.isfinite().all():
            raise ValueError("the honest updates overflow")
        inverse = torch.linalg.pinv(gram, rtol=1e-5, hermitian=True)
        products = self.agreement * (gram.sum(dim=1) - gram.diag()) / max(1, len(gram) - 1)
        disguise = (inverse @ products).to(honest.dtype) @ honest
        if self.per == "coordinate":
            uphill = uphill.sign() * honest.square().mean(dim=0).sqrt()
        free = uphill - ((uphill @ honest.T).double() @ inverse).to(honest.dtype) @ honest
        room = (gram.diag().quantile(0.5) - products @ inverse @ products).clamp_min(0).sqrt().to(honest.dtype)
        return torch.stack([disguise + with_length_of(row, room.reshape(1)) for row in free])
