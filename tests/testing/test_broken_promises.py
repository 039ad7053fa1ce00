"""A part that breaks a promise is found, with the promise and the smallest example."""

from __future__ import annotations

import runpy
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import pytest
import torch
from torch import Tensor

from flwr_robustcomp import ConfigurationError, Drive, L1Sign, testing
from flwr_robustcomp.clients import LabelAttack, UpdateAttack
from flwr_robustcomp.compressors import Compressor, Payload, values_from_bytes, values_to_bytes
from flwr_robustcomp.filters import Filter, Matrix, Vectors, kept_rows
from flwr_robustcomp.simulations.attacks import Collusion, Seen
from flwr_robustcomp.strategies import CompressedStrategy, Outcome, Round
from flwr_robustcomp.testing import check_attack, check_compressor, check_filter, check_strategy
from flwr_robustcomp.testing.promise import BrokenPromise


@dataclass(frozen=True)
class FirstHalf(Compressor):
    """Keeps the first half, promises that of the longest, and believes every byte."""

    name: ClassVar[str] = "first-half"

    def delta(self, d: int) -> float:
        return 0.5

    @classmethod
    def from_scalars(cls, scalars: Any) -> FirstHalf:
        return cls()

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        return -(-d // 2) * dtype.itemsize

    def check(self, payload: Payload) -> None:
        """Let everything pass."""

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[tuple[()], bytes]:
        return (), values_to_bytes(flat[: -(-flat.numel() // 2)])

    def decode(self, payload: Payload) -> Tensor:
        kept = values_from_bytes(payload.body, payload.dtype)
        return torch.nn.functional.pad(kept, (0, payload.size - kept.numel()))


@pytest.mark.slow
def test_a_delta_that_does_not_hold_is_shown_on_the_shortest_vector() -> None:
    with pytest.raises(BrokenPromise) as caught:
        check_compressor(FirstHalf())
    words, found, example = str(caught.value).splitlines()
    assert words == "FirstHalf(): ||Q(x) - x||^2 <= (1 - delta) ||x||^2 for every x"
    assert found == "  but delta is 0 here, and delta(2) says 0.5"
    assert example.startswith("  smallest example: x = tensor([0., 1.]")


@pytest.mark.slow
def test_a_decoder_that_lets_nan_in_is_found() -> None:
    with pytest.raises(
        BrokenPromise, match=r"refused with a WireError, or are what encode writes\n  but .* stands for tensor\(\[nan"
    ):
        check_compressor(FirstHalf(), besides=["delta", "mean_delta"])


class First(Filter):
    """Trusts the first node."""

    name = "first"

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        return kept_rows(np.array([0]), len(vectors))

    def longest(self, m: int, trim: int) -> float:
        return 1.0


@pytest.mark.slow
def test_a_filter_that_trusts_a_place_is_found() -> None:
    with pytest.raises(
        BrokenPromise, match=r"First.*: the order of the nodes does not matter\n.* has weight .* in another order"
    ):
        check_filter(First(trim=1))
    with pytest.raises(BrokenPromise, match=r"with at most trim .*\n  but it is .* times as long, and norm_bound says 1"):
        check_filter(First(trim=1), besides=["order"])


class Remembering(CompressedStrategy):
    """Keeps a sum on the side, where no checkpoint has it."""

    total: Tensor | float = 0.0

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        weights = [1 / len(round_)] * len(round_)
        self.total = self.total + round_.sum(weights)
        return Outcome(torch.as_tensor(self.total), weights)


class Mean(CompressedStrategy):
    """Says that it withstands a liar, and does not."""

    trim = 1

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        weights = [1 / len(round_)] * len(round_)
        return Outcome(round_.sum(weights), weights)


def test_a_strategy_with_a_memory_of_its_own_is_found() -> None:
    with pytest.raises(BrokenPromise, match="Remembering: the outcome follows from the round and the state alone"):
        check_strategy(Remembering(compressor=L1Sign()), examples=2)


@pytest.mark.slow
def test_a_strategy_that_one_liar_moves_far_is_found() -> None:
    with pytest.raises(
        BrokenPromise, match=r"Mean: as many .* as trim says .*\n.*\n  smallest example: seed = 0, exponent = 4"
    ):
        check_strategy(Mean(compressor=Drive()), besides=["moves", "state", "order"], examples=10)


class Growing(UpdateAttack):
    name = "growing"

    def transform(self, x: Tensor, rng: np.random.Generator) -> Tensor:
        return torch.cat([x, x])


class Eleventh(LabelAttack):
    name = "eleventh"

    def relabel(self, labels: Tensor, num_classes: int, rng: np.random.Generator) -> Tensor:
        return labels + 1


@dataclass(frozen=True)
class Careless(Collusion):
    name: ClassVar[str] = "careless"

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        return seen.honest.neg_()[0], state


@pytest.mark.parametrize(
    ("attack", "named"),
    [
        (Growing(), r"the shape is \(2,\), and must be \(1,\)"),
        (Eleventh(), "of ten classes"),
        (Careless(), "it writes to seen.honest"),
    ],
    ids=["update", "label", "colluding"],
)
def test_an_attack_that_no_simulation_can_use_is_found(attack: Any, named: str) -> None:
    with pytest.raises(BrokenPromise, match=named):
        check_attack(attack)


def test_a_promise_that_there_is_not_cannot_be_left_out() -> None:
    with pytest.raises(ConfigurationError, match="besides must be among weights, order"):
        check_filter(First(), besides=["ordre"])


def test_without_hypothesis_the_error_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "hypothesis", None)
    with pytest.raises(ModuleNotFoundError, match="the extra testing"):
        runpy.run_path(testing.__file__)
