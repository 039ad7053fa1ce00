"""The table of compressors: a row for each, with the numbers that it says it has. Nothing here looks at the clock."""

from __future__ import annotations

import math
from pathlib import Path

import pytest
import torch

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations.comparison.compressor_table import Measured, measure
from flwr_robustcomp.theory.catalogue import CATALOGUE, label

DOCS = Path(__file__).parents[3] / "benchmarks" / "results" / "compressors.md"


@pytest.fixture(scope="module")
def rows() -> list[Measured]:
    return measure(1000)


def test_every_configuration_has_a_row(rows: list[Measured]) -> None:
    wanted = [c for entry in CATALOGUE.values() for c in entry.configurations]
    assert [row.compressor for row in rows] == wanted


def test_rows_say_what_is_so(rows: list[Measured]) -> None:
    found = {label(row.compressor): row for row in rows}
    dense = found["Identity()"]
    assert (dense.bits, dense.entropy, dense.guaranteed, dense.gradient) == (32, 32, 1.0, 1.0)
    sign = found["L1Sign()"]
    assert sign.bits == 8 * (8 + 125) / 1000
    assert sign.guaranteed == 1e-3
    assert sign.gaussian == pytest.approx(2 / math.pi, abs=0.03)
    assert sign.gaussian > sign.heavy > sign.guaranteed
    assert found["Sign()"].guaranteed is None
    for row in rows:
        assert 0 < row.entropy <= row.bits + 0.3  # a header's worth
        assert max(row.gaussian, row.heavy, row.gradient) <= 1 + 1e-12
        assert min(row.encode, row.decode, row.copy) > 0 and row.dense == 4000
        if row.guaranteed is not None and row.compressor.pointwise:
            assert min(row.gaussian, row.heavy) >= row.guaranteed - 1e-6


def test_the_page_in_the_documentation_is_current() -> None:
    shown = [line.split("`")[1] for line in DOCS.read_text(encoding="utf-8").splitlines() if line.startswith("| `")]
    assert shown == [label(c) for entry in CATALOGUE.values() for c in entry.configurations], "run make compressors"


@pytest.mark.slow
def test_threads_are_given_back() -> None:
    before = torch.get_num_threads()
    measure(100)
    assert torch.get_num_threads() == before


@pytest.mark.parametrize("dimension", [99, 10**7 + 1])
def test_dimensions_have_bounds(dimension: int) -> None:
    with pytest.raises(ConfigurationError, match=r"dimension must be in \[100, 10\*\*7\]"):
        measure(dimension)
