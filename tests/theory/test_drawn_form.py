"""The form of the condition for a delta in expectation: its bound with real compressors, and why it is needed."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch

from flwr_robustcomp.compressors import QSGD, Compressor, CrossPolytope, RandomK
from flwr_robustcomp.defence.update import sort_norm
from flwr_robustcomp.filters.clipping import shortest
from flwr_robustcomp.theory import Theorem
from flwr_robustcomp.theory.conditions import contraction
from tests.support.effort import in_turn

THEOREMS: list[Theorem] = [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("theorem", "compressor"), in_turn(THEOREMS, [CrossPolytope(repetitions=40), QSGD(levels=8), RandomK(ratio=0.8)]), ids=str
)
def test_the_drawn_bound_holds_against_senders_of_their_own_bytes(compressor: Compressor, theorem: Theorem) -> None:
    rng = np.random.default_rng(0)
    m, byzantine, trim, d = 40, 4, 6, 24
    honest = m - byzantine
    gradient = torch.from_numpy(rng.standard_normal(d))
    size, squares = float(gradient.norm()), []
    for _ in range(20):  # each alone is at most 0.66 of the bound
        payloads = [compressor.compress(gradient, rng) for _ in range(honest)]
        norms = [sort_norm([(compressor, p)], 2, size if theorem == 1 else None) for p in payloads]
        longest = sorted(norms)[-trim] * (1 - 1e-9)  # so that none of them is trimmed: they saw the honest draws
        sent = [*map(compressor.decompress, payloads), *[-gradient / size * longest] * byzantine]
        kept = shortest([*norms, *[longest] * byzantine], m - trim)
        assert set(range(honest, m)) <= set(kept)
        squares.append(float((torch.stack([sent[i] for i in kept]).mean(dim=0) - gradient).square().sum()))
    delta = compressor.delta(d)
    assert delta is not None
    kappa = contraction(delta, byzantine / m, trim / m, theorem=theorem, form="drawn")
    assert math.sqrt(np.mean(squares)) <= kappa * size


def test_the_sharp_form_is_not_for_deltas_in_expectation() -> None:
    # Algorithm 2, nobody Byzantine: random-k of one spike sends all of it or nothing, and what is trimmed is what arrived.
    compressor, x = RandomK(k=1), torch.tensor([1.0, 0.0], dtype=torch.float64)
    m, trim = 1000, 450
    rng = np.random.default_rng(0)
    payloads = [compressor.compress(x, rng) for _ in range(m)]
    kept = shortest([sort_norm([(compressor, p)], 2) for p in payloads], m - trim)
    step = torch.stack([compressor.decompress(payloads[i]) for i in kept]).mean(dim=0)
    deviation, delta = float((step - x).norm()), compressor.delta(2)
    assert delta == 0.5
    assert contraction(delta, 0, trim / m, form="sharp") < deviation < contraction(delta, 0, trim / m, form="drawn")
