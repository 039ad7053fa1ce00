"""The quickstart, plain and robust: they differ by ten lines, and both run under `flwr run`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.harness.stock_flower import Backend, LocalFlower
from tests.simulations.kit import nothing_left_running
from tests.support.quickstart import PLAIN, ROBUST, difference, run_in_process


def test_ten_lines_make_it_robust() -> None:
    changed = difference()
    assert sorted(changed) == ["client_app.py", "pyproject.toml", "server_app.py"]
    assert sum(map(len, changed.values())) <= 10


@pytest.mark.slow
@pytest.mark.usefixtures("digits_read_once")
@pytest.mark.parametrize("folder", [PLAIN, ROBUST], ids=lambda folder: folder.name)
def test_it_learns_in_this_process(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run_in_process(folder, 5, num_server_rounds=3)
    assert _accuracy(capsys.readouterr().out) > 0.8


def test_the_robust_one_says_what_is_wrong_with_its_config() -> None:
    with pytest.raises(ValueError, match=r"robustcomp\.compressor must be one of .*, got 'l3-sign'"):
        run_in_process(ROBUST, 5, **{"robustcomp.compressor": "l3-sign"})


@pytest.fixture(scope="module")
def flower(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFlower]:
    home = tmp_path_factory.mktemp("flwr")
    with nothing_left_running(home), LocalFlower(home=home) as flower:
        yield flower


@pytest.mark.processes
@pytest.mark.parametrize("folder", [PLAIN, ROBUST], ids=lambda folder: folder.name)
def test_it_runs_under_flwr_run(folder: Path, flower: LocalFlower) -> None:
    run = flower.run(
        folder,
        num_supernodes=5,
        run_config={"num-server-rounds": 2, "local-epochs": 20, "min-nodes": 5},
        backend=Backend(init_num_cpus=1),
        timeout=600.0,  # on a machine that does much else
    ).check()
    assert _accuracy(run.log) > 0.5
    sizes = [int(size) for size in re.findall(r"aggregate_train: kept 5, .* rejected 0 replies; (\d+) bytes received", run.log)]
    assert len(sizes) == (0 if folder == PLAIN else 2)
    # Five nodes with 19,210 coordinates each: two bits for each weight, and exact biases.
    assert all(5 * 19_210 // 4 < size < 5 * 19_210 * 4 / 12 for size in sizes)


def _accuracy(text: str) -> float:
    (found,) = re.findall(r"accuracy after the last round: ([\d.]+)", text)
    return float(found)
