"""The benchmarks of whole small rounds."""

import pytest

from benchmarks.speed import rounds
from tests.support.optional import needs_byzfl


@pytest.mark.slow
@needs_byzfl
def test_a_quick_run_has_a_rule_and_the_default_beside_byzfl():
    (table,) = rounds.beside_byzfl(quick=True).tables
    assert [row[:4] for row in table.rows] == [("trimmed mean", "ALIE", "20", "760"), ("default", "ALIE", "20", "760")]


def test_a_quick_run_has_many_arrays_beside_flower():
    (table,) = rounds.many_arrays(quick=True).tables
    assert [row[:2] for row in table.rows] == [("6", "100")]
