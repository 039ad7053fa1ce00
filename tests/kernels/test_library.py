"""The kernels are found, chosen and left out; threads change nothing but the time."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from threading import current_thread

import pytest
import torch

from flwr_robustcomp import ConfigurationError, kernels
from flwr_robustcomp.kernels import build, library


def test_numpy_always_can() -> None:
    assert kernels.available()[-1] == kernels.NUMPY
    with kernels.using(kernels.NUMPY):
        assert kernels.in_use() == kernels.NUMPY


def test_a_target_that_is_not_there_is_refused() -> None:
    with pytest.raises(ConfigurationError, match=r"target must be one of .*numpy, got 'abacus'"), kernels.using("abacus"):
        pass


def test_the_environment_chooses() -> None:
    code = "from flwr_robustcomp import kernels; print(kernels.in_use())"
    environment = {**os.environ, library.VARIABLE: kernels.NUMPY}
    told = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=True)
    assert told.stdout.strip() == kernels.NUMPY


def test_a_library_of_other_sources_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(library, "digest", lambda: "another")
    assert library._load() is None


def test_only_a_library_of_these_sources_and_flags_is_current(tmp_path: Path) -> None:
    path = tmp_path / build.LIBRARY
    assert not build.is_current(path)
    edited = Path(build.__file__).stat().st_mtime
    for digest, age, current in [(build.digest(), -9, True), ("another", -9, False), (build.digest(), 9, False)]:
        path.write_text(f"code {digest} code", "utf-8")
        os.utime(path, (edited - age, edited - age))
        assert build.is_current(path) == current


def test_without_a_compiler_the_build_says_so(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CC", raising=False)
    with pytest.raises(build.BuildError, match="no C compiler was found"):
        build.build(tmp_path)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("size", [1, 64, 1000, 64 * 1000 + 1])
@pytest.mark.parametrize("threads", [1, 2, 3])
def test_parts_cover_every_coordinate_once(size: int, threads: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
    seen = [0] * size

    def work(start: int, stop: int) -> None:
        assert start % 64 == 0
        for j in range(start, stop):
            seen[j] += 1

    kernels.in_parts(work, size, steps=1 << 40)
    assert seen == [1] * size


@pytest.mark.parametrize("threads", [1, 2, 3])
def test_streamed_results_come_in_order_and_few_are_made_ahead(threads, monkeypatch):
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
    begun = []
    results = kernels.streamed(
        lambda item, room: begun.append(item) or room, range(100), steps=1 << 40, room=lambda item: (item, current_thread())
    )
    for item, result in zip(range(100), results, strict=True):
        assert result == (item, current_thread())
        assert len(begun) <= item + 1 + threads
