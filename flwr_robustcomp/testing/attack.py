"""Contract checks for attacks."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace

import torch
from hypothesis import strategies as st
from torch import Tensor

from flwr_robustcomp.clients import LabelAttack, UpdateAttack
from flwr_robustcomp.ops.norms import vector_norm
from flwr_robustcomp.simulations.attacks import Collusion, Seen
from flwr_robustcomp.simulations.attacks.base import Model, Tried
from flwr_robustcomp.testing.promise import Promise, gaussian, hold, hold_all, promise, rng

Attack = UpdateAttack | LabelAttack | Collusion

_seeds = st.integers(0, 10**6)
_d = st.integers(1, 40)


def _checked(result: Tensor, like: Tensor, shapes: Collection[tuple[int, ...]]) -> None:
    """Assert that an attack's output has one of the allowed shapes, the dtype of ``like``, and only finite values."""
    hold(tuple(result.shape) in shapes, f"the shape is {tuple(result.shape)}, and must be {' or '.join(map(str, shapes))}")
    hold(result.dtype == like.dtype, f"the dtype is {result.dtype}, and must be {like.dtype}")
    hold(bool(torch.isfinite(result).all()), f"it sends {result}")


@promise(
    "the update of a Byzantine client has the shape and the dtype of x, is finite, and follows from x and the generator",
    lambda attack: isinstance(attack, UpdateAttack),
    d=_d,
    seed=_seeds,
)
def _update(attack: UpdateAttack, d: int, seed: int) -> None:
    x = gaussian(d, seed=seed)
    first, second = (attack.transform(x.clone(), rng(seed)) for _ in range(2))
    _checked(first, x, [(d,)])
    hold(torch.equal(first, second), "the same x and generator give another update")


@promise(
    "wrong labels have the shape and the dtype of the labels, are classes, and follow from the labels and the generator",
    lambda attack: isinstance(attack, LabelAttack),
    count=_d,
    seed=_seeds,
)
def _labels(attack: LabelAttack, count: int, seed: int) -> None:
    true_labels = torch.from_numpy(rng(seed).integers(0, 10, count))
    first, second = (attack.relabel(true_labels.clone(), 10, rng(seed)) for _ in range(2))
    _checked(first, true_labels, [(count,)])
    hold(bool(((first >= 0) & (first < 10)).all()), f"the labels are {first}, of ten classes")
    hold(torch.equal(first, second), "the same labels and generator give others")


@dataclass
class _Averaging:
    """An `Oracle` whose server averages the updates from a zero model, and whose loss is the squared distance from -1."""

    honest: Tensor
    byzantine: int
    round_: int = 1

    def after(self, updates: Tensor) -> Tried:
        model = self.moved(torch.cat([self.honest, updates.expand(self.byzantine, -1)]).mean(dim=0))
        return Tried(updates, model, vector_norm(self.gradient(model), 2) ** 2 / 2)

    def moved(self, update: Tensor) -> Model:
        return {"w": -update}

    def gradient(self, model: Model) -> Tensor:
        return model["w"] + 1


def _seen(honest: Tensor, byzantine: int, seed: int) -> Seen:
    """Build a colluding attack's test input: the uncompressed ``honest`` updates, and a random update per Byzantine node."""
    byzantine_rows = torch.stack([gaussian(honest.shape[1], honest.dtype, seed + i) for i in range(byzantine)])
    norms = tuple(vector_norm(x, 2) for x in honest)
    nodes = tuple(range(100, 100 + len(honest)))
    seen = Seen(
        honest, nodes, norms, byzantine, lambda x: vector_norm(x, 2), None, rng(seed), byzantine_rows, lambda rows: rows
    )
    return replace(seen, oracle=_Averaging(honest, byzantine))


@promise(
    "colluders send finite vectors of the honest ones' dtype, and leave the honest ones as they are",
    lambda attack: isinstance(attack, Collusion),
    h=st.integers(2, 12),
    d=st.integers(1, 9),
    b=st.integers(1, 4),
    seed=_seeds,
)
def _collusion(attack: Collusion, h: int, d: int, b: int, seed: int) -> None:
    noise = 1 + torch.stack([gaussian(d, seed=seed + i) for i in range(h)])
    for honest in (noise, torch.zeros(h, d, device="cpu"), torch.ones(1, d, dtype=torch.float64, device="cpu")):
        before, state = honest.clone(), attack.init()
        for _ in range(2):
            crafted, state = attack.craft(_seen(honest, b, seed), state)
            _checked(crafted, honest, [(d,), (b, d)])
            hold(torch.equal(honest, before), "it writes to seen.honest")


ATTACK_PROMISES: tuple[Promise[Attack], ...] = (_update, _labels, _collusion)
"""The contract checks for attacks: one each for attacks on a node's update, on its labels, and by colluding nodes."""


def check_attack(attack: Attack, *, besides: Collection[str] = (), examples: int = 50) -> None:
    """Test an attack on generated inputs: its output must be valid for a simulation.

    Tries ``examples`` inputs, and skips the checks named in ``besides`` (`ATTACK_PROMISES`). A failure raises `BrokenPromise`
    with the violated property, the observed behaviour and the smallest failing input.

    Examples
    --------
    >>> from flwr_robustcomp.simulations.attacks import InnerProduct
    >>> from flwr_robustcomp.testing import check_attack
    >>> check_attack(InnerProduct(epsilon=0.5), examples=5)
    """
    hold_all(ATTACK_PROMISES, attack, besides, examples)
