"""The default defence under the other compressors: its stages, its bounds, and its memory of opponents."""

import logging

import numpy as np
import pytest
import torch

from flwr_robustcomp import ByShape, Checkpointed, Drive, NonZeros, RandomK, RobustCompressed, TopK
from flwr_robustcomp.compressors import COMPRESSORS
from flwr_robustcomp.defence.default import DEFENCE, RECIPE
from flwr_robustcomp.defence.stages.limits import ArrayClipping
from tests.support.drifting import drifting, dropped
from tests.support.federation import Federation
from tests.support.parts.compressors import TRAINING
from tests.support.rounds import SAMPLING, answer, ask, moved
from tests.support.uneven_arrays import MODEL, PLACES, honest


def stages(strategy):
    return "+".join(stage.name for stage in (*strategy.filters, *strategy.defence_stages))


@pytest.mark.parametrize(
    ("compressor", "sparse"),
    [
        (Drive(), False),
        (TopK(ratio=0.05), True),
        (TopK(ratio=0.9), False),
        (NonZeros(TopK(ratio=0.05)), True),
        (RandomK(ratio=0.05, shared=True), False),
        (ByShape(matrices=TopK(ratio=0.05), vectors=Drive()), False),
    ],
    ids=str,
)
def test_only_sparse_updates_leave_out_a_stage_and_the_log_says_so(compressor, sparse, caplog):
    strategy = RobustCompressed(compressor=compressor, granularity="array")
    with caplog.at_level(logging.INFO, "flwr"):
        strategy.summary()
    assert stages(strategy) == DEFENCE.replace("+coordinate-limit" * sparse, "")
    assert ("Left out:" in caplog.text) == sparse


@pytest.mark.slow
@pytest.mark.parametrize("granularity", ["model", "array"])
@pytest.mark.parametrize("name", sorted(COMPRESSORS.keys() - {"arraywise"}))
def test_no_array_moves_much_further_than_an_honest_node_moves_it(name, granularity):
    q = TRAINING[name]
    granularity = "array" if q.wants_matrices else granularity
    rng, strategy = np.random.default_rng(0), RobustCompressed(compressor=q, granularity=granularity, **SAMPLING)
    rows = [honest(rng) for _ in range(5)]
    rows[0][PLACES["head"]] = 0.6 * np.linalg.norm(rows[0]) / np.sqrt(rows[0][PLACES["head"]].size)
    messages = ask(strategy, 5, MODEL)
    replies = [
        answer(m, torch.tensor(x).float(), q, model=MODEL, granularity=granularity) for m, x in zip(messages, rows, strict=True)
    ]
    seen, aggregate = [], strategy.aggregate
    strategy.aggregate = lambda round_, state: seen.append(round_.without([1000]).rows().numpy()) or aggregate(round_, state)
    step = moved(strategy, replies, MODEL).numpy()
    assert len(seen[0]) == 4 and not strategy.reports[-1].rejected
    for place in PLACES.values():
        assert np.linalg.norm(step[place]) <= ArrayClipping.margins[1] * np.linalg.norm(seen[0][:, place], axis=1).max()


def turning(signals):
    """Node 0 has these multiples of the others' common part, round by round."""
    return lambda model, node, round_: drifting(0, signal=0.4 * (1 if node else signals[round_ - 1]))(model, node, round_)


@pytest.mark.slow
@pytest.mark.parametrize("compressor", ["qsgd", {"name": "random-k", "ratio": 0.4, "unbiased": True}], ids=["dense", "sparse"])
@pytest.mark.parametrize("defence", [{}, {"strategy.filters": RECIPE}], ids=["default", "recipe"])
def test_a_checkpoint_goes_on_with_its_opponents(compressor, defence, tmp_path):
    fit, table = turning([-0.3, -0.3, 0.3, 0.3, 0.3, 0.3]), {"compressor": compressor}
    for rounds in (2, 6):
        resumed = Federation(fit, **table, **defence)
        resumed.run(rounds=rounds, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    (whole := Federation(fit, **table, **defence)).run(rounds=6)
    assert dropped(resumed)[-4:] == dropped(whole)[-4:]
