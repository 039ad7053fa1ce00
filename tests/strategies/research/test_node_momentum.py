from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from flwr_robustcomp import ConfigurationError, Identity, RandomK, TopK, WireError
from flwr_robustcomp.compressors import Compressor, Payload
from flwr_robustcomp.simulations.runs.run import run_scenario
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.strategies import NodeMomentum
from tests.support.rounds import SAMPLING, answer, answers, ask, moved, updates


@pytest.mark.slow
def test_a_shared_choice_follows_from_seed_and_round_alone() -> None:
    shared, x = RandomK(k=4, shared=True, seed=3), torch.arange(1.0, 41.0)
    first, again, next_ = (shared.for_round(r).decompress(shared.for_round(r).compress(x)) for r in (1, 1, 2))
    assert torch.equal(first, again) and not torch.equal(first != 0, next_ != 0)
    assert torch.equal(shared.for_round(1).decompress(shared.for_round(1).compress(-x)), -first)
    kept = sum(
        (shared.for_round(r).decompress(shared.for_round(r).compress(torch.ones(40))) for r in range(4000)), torch.zeros(40)
    )
    assert (kept / 4000 - 0.1).abs().max() < 0.025  # five standard deviations


def test_nobody_chooses_another_set_where_it_is_shared() -> None:
    shared = RandomK(k=2, shared=True).for_round(5)
    honest = shared.compress(torch.arange(8.0))
    shared.check(honest)
    free = RandomK(k=2).compress(torch.arange(8.0), np.random.default_rng(0))
    with pytest.raises(WireError, match=r"seed must be .* that of round 5"):
        shared.check(Payload(honest.shape, honest.dtype, free.scalars, free.body))


def _scenario(**changes: object) -> Scenario:
    mask = {"name": "random-k", "ratio": 0.2, "unbiased": True, "shared": True}
    fields = {
        "nodes": 10,
        "byzantine": 2,
        "attack": {"name": "sign-flip"},
        "rounds": 60,
        "compressor": mask,
        "strategy": {"name": "node-momentum", "trim": 2, "filters": "spectral", "beta": 0.8, "step_size": 0.1},
        "problem": {"name": "logistic-regression", "regularization": 0.03, "replicated": True},
    }
    return Scenario.parse({**fields, **changes})


@pytest.mark.slow
def test_honest_nodes_alike_send_alike_so_that_liars_stand_out() -> None:
    shared = run_scenario(_scenario())
    apart = run_scenario(_scenario(compressor={"name": "random-k", "ratio": 0.2, "unbiased": True}).varied(rounds=5))
    spread = [[record["norms"]["honest"] for record in run[1:]] for run in (shared, apart)]
    assert all(low == pytest.approx(high) for low, _, high in spread[0])
    assert any(high > 1.1 * low for low, _, high in spread[1])
    assert shared[-1]["gradient_norm"] < 0.1 * shared[0]["gradient_norm"]


@pytest.mark.slow
def test_without_momentum_it_is_robust_compressed() -> None:
    own = {"trim": 2, "filters": "spectral", "step_size": 0.1}
    runs = [
        run_scenario(_scenario(rounds=5, strategy={"name": name, **own, **extra}))
        for name, extra in (("node-momentum", {"beta": 0.0}), ("robust-compressed", {}))
    ]
    assert [r["gradient_norm"] for r in runs[0]] == pytest.approx([r["gradient_norm"] for r in runs[1]], rel=1e-9)


def test_without_momentum_a_rule_by_coordinates_refuses_sparse_updates() -> None:
    mask = RandomK(ratio=0.1, unbiased=True, shared=True)
    assert NodeMomentum(compressor=mask, rule="median").rule.name == "median"
    with pytest.raises(ConfigurationError, match="rule must be mean with random-k"):
        NodeMomentum(compressor=mask, rule="median", beta=0.0)


@pytest.mark.parametrize(
    ("compressor", "options"),
    [(TopK(ratio=0.1), {}), (RandomK(ratio=0.1), {}), (RandomK(ratio=0.1, shared=True), {"fraction_train": 0.1})],
)
def test_a_rule_by_coordinates_needs_momenta_that_are_not_sparse(compressor: Compressor, options: dict[str, Any]) -> None:
    """Zeros at other places on each node, or momenta that begin anew in each round, leave nothing after trimming."""
    with pytest.raises(ConfigurationError, match="rule must be mean with"):
        NodeMomentum(compressor=compressor, rule="median", **options)


def test_a_checkpoint_holds_momenta_and_nothing_else() -> None:
    strategy = NodeMomentum(compressor=RandomK(k=1, shared=True))
    strategy.check_carried({"momentum 7": torch.ones(3)}, 3, torch.float32)
    with pytest.raises(ValueError, match="shape of the momentum of 'node 7' must be"):
        strategy.check_carried({"momentum 7": torch.ones(2)}, 3, torch.float32)
    with pytest.raises(ValueError, match="what the step carries must be"):
        strategy.check_carried({"other": torch.ones(3)}, 3, torch.float32)
    with pytest.raises(ValueError, match="what the step carries must be"):  # of byz-ef21
        strategy.check_carried({"estimate 7": torch.ones(3)}, 3, torch.float32)


def test_absent_nodes_vote_with_their_last_momentum() -> None:
    xs, ys = updates(6), updates(2, seed=1)
    options: dict[str, Any] = {
        **SAMPLING,
        "compressor": Identity(),
        "beta": 0.0,
        "filters": "",
        "length_screen": None,
        "most_absent": 3,
    }
    strategy, resumed = NodeMomentum(**options), NodeMomentum(**options)
    assert torch.allclose(moved(strategy, answers(strategy, xs, Identity())), torch.stack(xs).mean(dim=0), atol=1e-6)
    resumed.restore(strategy.state())
    for one in (strategy, resumed):
        came = [answer(message, y, Identity()) for message, y in zip(ask(one, len(xs)), ys, strict=False)]
        voting = torch.stack([*ys, *xs[3:]])  # the third node was absent as long as the others, and is one too many
        assert torch.allclose(moved(one, came), voting.mean(dim=0), atol=1e-6)
        assert len(one.reports[-1].kept) == len(one.reports[-1].norms) == 2


@pytest.mark.parametrize("most_absent", [0, 10])
def test_a_sample_with_more_liars_than_honest_nodes_is_outvoted_where_absent_nodes_vote(most_absent: int) -> None:
    x = updates(1)[0]
    strategy = NodeMomentum(
        compressor=Identity(), beta=0.0, trim=0.3, filters="multi-krum", most_absent=most_absent, **SAMPLING
    )
    moved(strategy, answers(strategy, [x] * 10, Identity()))
    sample = [answer(message, y, Identity()) for message, y in zip(ask(strategy, 10), [-x, -x, -x, x, x], strict=False)]
    assert (moved(strategy, sample) @ x > 0) == (most_absent > 0)
