"""The quickstart, plain and robust: both learn, and the robust one runs under `flwr run`."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from benchmarks.apps.folders import accuracy_in
from benchmarks.harness.stock_flower import Backend, flwr_run
from tests.simulations.kit import nothing_left_running
from tests.support.quickstart import PLAIN, ROBUST, run_in_process


@pytest.mark.slow
@pytest.mark.usefixtures("digits_read_once")
@pytest.mark.parametrize("folder", [PLAIN, ROBUST], ids=lambda folder: folder.name)
def test_it_learns_in_this_process(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run_in_process(folder, 5, num_server_rounds=3)
    assert accuracy_in(capsys.readouterr().out) > 0.8


def test_the_robust_one_says_what_is_wrong_with_its_config() -> None:
    with pytest.raises(ValueError, match=r"robustcomp\.compressor .*'l3-sign'"):
        run_in_process(ROBUST, 5, **{"robustcomp.compressor": "l3-sign"})


@pytest.mark.processes
def test_the_robust_one_runs_under_flwr_run(tmp_path: Path) -> None:
    with nothing_left_running(tmp_path):
        run = flwr_run(
            ROBUST,
            num_supernodes=5,
            home=tmp_path / "flwr",
            run_config={"num-server-rounds": 2, "local-epochs": 20, "min-nodes": 5},
            backend=Backend(init_num_cpus=1),
            timeout=600.0,  # on a machine that does much else
        ).check()
    assert accuracy_in(run.log) > 0.5
    sizes = [int(size) for size in re.findall(r"aggregate_train: kept 5, .* rejected 0 replies; (\d+) bytes received", run.log)]
    assert len(sizes) == 2
    # Five nodes with 19,210 coordinates each: two bits for each weight, and exact biases.
    assert all(5 * 19_210 // 4 < size < 5 * 19_210 * 4 / 12 for size in sizes)
