"""The benchmark of local noise: its rows are valid runs, and the defence holds under noise and compression."""

import pytest

from benchmarks.accuracy import privacy


@pytest.mark.parametrize("row", privacy.ROWS)
def test_a_row_has_the_attackers_that_it_names(row):
    scenario = privacy.private(32.0, 0, **privacy.ROWS[row])
    assert scenario.byzantine == (0 if row.startswith("no attackers") else privacy.NODES // 5)


@pytest.mark.slow
def test_the_default_defence_holds_under_noise_compression_and_attack(monkeypatch, tmp_path):
    monkeypatch.setattr(privacy, "SEEDS", (0,))
    assert privacy.accuracy("20 % attackers, default defence", 32.0, tmp_path) > 70  # chance is 50
