"""No privacy noise repeats, or can be predicted, because of this package."""

from __future__ import annotations

import random
import shutil

import numpy as np
import pytest
import torch
from flwr.clientapp.mod import LocalDpMod

from flwr_robustcomp import Checkpointed, CompressionMod, Drive, NormThreshold, from_arrays, to_arrays
from flwr_robustcomp.checkpoints import read_snapshot
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE
from flwr_robustcomp.clients import PAGE
from flwr_robustcomp.randomness import reseed_global_generators, restored_sampler
from flwr_robustcomp.simulations import InProcessGrid
from tests.support.apps import app, node, replied, request

MODEL = {"w": torch.zeros(256)}


def _noise():
    return [random.random(), np.random.normal(), float(torch.randn(1, dtype=torch.float64))]  # noqa: NPY002


def test_page_repeats_no_draw_within_a_round_or_between_runs(caplog):
    draws = []
    for _ in range(2):
        reseed_global_generators()
        client, context = app(lambda w: draws.extend(_noise()) or w, [PAGE(1e-9)]), node()
        for round_ in (1, 2, 3):
            client(request(MODEL, round_=round_), context)
    assert len(set(draws)) == len(draws) == 30 and caplog.text.count("rewind=True") == 2


def test_flowers_local_noise_does_not_cancel_under_page():
    client, context = app(lambda w: {"w": w["w"] - 1}, [PAGE(1e-9), LocalDpMod(1.0, 2.0, 0.5, 1e-5)]), node()
    first, second = (from_arrays(replied(client(request(MODEL, round_=round_), context)))["w"] for round_ in (1, 2))
    assert (second - first).std() > first.std() / 2 > 1


@pytest.mark.parametrize("seeded", [False, True])
def test_a_checkpoint_neither_holds_nor_repeats_noise(seeded, tmp_path):
    draws = []

    def run(folder, rounds):
        for seed in (random.seed, np.random.seed, torch.manual_seed) if seeded else ():
            seed(0)
        with InProcessGrid(app(lambda w: w, [CompressionMod(Drive())]), 3) as grid:
            strategy = Checkpointed(NormThreshold(compressor=Drive()), tmp_path / folder)
            strategy.start(grid, to_arrays(MODEL), rounds, evaluate_fn=lambda *_: draws.extend(_noise()))

    run("first", 1)
    stored = read_snapshot(tmp_path / "first" / CHECKPOINT_FILE).random
    assert list(stored) == ["python"] and restored_sampler(stored).getstate()[1][:-1] != random.getstate()[1][:-1]
    shutil.copytree(tmp_path / "first", tmp_path / "crashed")
    run("first", 2)
    run("crashed", 2)
    assert len(set(draws)) == len(draws) == 12
