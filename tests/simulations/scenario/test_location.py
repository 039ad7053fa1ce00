"""An error in a file names the line where the value stands, and none rather than a wrong one."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations.scenario.files import line_of, located

FIELDS = [
    "nodes = 10",
    "rounds = 3",
    "seed = 1",
    "# a comment",
    "",
    'problem = { name = "digits" }',
    "uncompressed = [\n 1,\n 2]",
]

SUITE = """title = "T"
attacks = [
  "zero",
  "rodd",
]
[base]
rounds = 3
[[strategies]]
name = "norm-threshold"
trim = 3
[[strategies]]
name = "norm-threshold"
trim = 7
[[strategies]]
name = "robust-compressed"
trim = 3
"""


@given(st.permutations(FIELDS), st.integers(0, len(FIELDS)))
def test_the_line_is_found_wherever_a_value_stands(others: list[str], place: int) -> None:
    lines = "\n".join([*others[:place], "byzantine = 12", *others[place:]])
    found = line_of(lines, "byzantine must be in [0, nodes = 10], got 12")
    assert found is not None
    assert lines.splitlines()[found - 1] == "byzantine = 12"


@pytest.mark.parametrize(
    ("message", "line"),
    [
        ("strategy.trim must be below half of the 10 nodes, got 7", 13),
        ("strategy.trim must be above all, got 3", None),  # two strategies have it
        ("strategy must be another, got 'robust-compressed'", 15),
        ("attack must be one of rod, got 'rodd'", 2),  # where the list begins
        ("strategies.0.name is odd, got 'norm-threshold'", None),
        ("rounds must be even, got 3", 7),
        ("sampled must be there", None),
        ("(nothing)", None),
    ],
)
def test_a_suite_is_one_file_for_many_scenarios(message: str, line: int | None) -> None:
    assert line_of(SUITE, message) == line


def test_what_does_not_come_from_the_file_has_no_place_in_it(tmp_path: Path) -> None:
    path = tmp_path / "a.toml"
    path.write_text("rounds = 3\n", encoding="utf-8")
    with pytest.raises(ConfigurationError, match=r"a\.toml:1: rounds must be"), located(path):
        raise ConfigurationError("rounds must be even, got 3")
    with pytest.raises(ConfigurationError, match=r"^rounds must be"), located(path, {"rounds"}):
        raise ConfigurationError("rounds must be even, got 5")
