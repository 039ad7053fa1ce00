"""An app in Flower's old API under stock `flwr run`, with its replies packed: with its own strategy, and with one of ours."""

from __future__ import annotations

import json
import re
from pathlib import Path

import numpy as np
import pytest

from benchmarks.harness.stock_flower import Backend, LocalFlower
from tests.simulations.kit import ROOT, nothing_left_running

pytestmark = pytest.mark.processes

APP = ROOT / "tests" / "old_app"
ROUNDS = 2


@pytest.fixture(scope="module")
def flower(tmp_path_factory):
    home = tmp_path_factory.mktemp("flwr")
    with nothing_left_running(home), LocalFlower(home=home) as flower:
        yield flower


# Targets 0, 1, 4, 9: the mean of all is 3.5, and that of all but the farthest 5/3.
@pytest.mark.parametrize(
    ("how", "centre", "summary"),
    [
        ("decompressed", 3.5, "kept 4, trimmed 0, rejected 0"),
        ("ours", 5 / 3, "kept 3, trimmed 1 "),
    ],
)
def test_an_old_app_runs(how: str, centre: float, summary: str, flower: LocalFlower, tmp_path: Path) -> None:
    out = tmp_path / "models.jsonl"
    config = {"how": how, "rounds": ROUNDS, "out": str(out)}
    log = flower.run(APP, num_supernodes=4, run_config=config, backend=Backend(init_num_cpus=1)).check().log
    lines = [json.loads(line) for line in out.read_text(encoding="utf-8").splitlines()]
    assert [line["round"] for line in lines] == list(range(ROUNDS + 1))
    start = np.linspace(-0.9, 0.9, 64, dtype=np.float32)
    assert np.array_equal(lines[0]["model"], start)
    assert np.abs(np.array(lines[-1]["model"]) - centre).mean() < np.abs(start - centre).mean() / 3
    assert log.count(f"aggregate_train: {summary}") == ROUNDS
    # A scale and 64 signs from each of four nodes.
    assert [int(n) for n in re.findall(r"(\d+) bytes received", log)] == [4 * (8 + 8)] * ROUNDS
    assert how != "ours" or "loss, distributed" in log  # evaluation came through too
