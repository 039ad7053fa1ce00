"""A record that is read while it is written says the same as one that is read at the end."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.observers.records.curves import read_curves
from flwr_robustcomp.observers.watch.watched import Watched
from flwr_robustcomp.strategies import RoundReport

LINES = st.one_of(
    st.tuples(st.sampled_from("ab"), st.integers(0, 5), st.floats(0, 1)).map(
        lambda one: json.dumps({"cell": one[0], "round": one[1], "accuracy": one[2]})
    ),
    st.sampled_from(["", "no json", '{"cell": "a"}', '{"cell": "a", "round": -1}', '{"cell": "ü", "round": 1}']),
)


@given(lines=st.lists(LINES, max_size=12), cuts=st.lists(st.integers(0, 400), max_size=6))
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_wherever_the_writer_stops_in_between(tmp_path: Path, lines: list[str], cuts: list[int]) -> None:
    data = "".join(f"{line}\n" for line in lines).encode()
    path = tmp_path / "rounds.jsonl"
    path.write_bytes(b"")
    watched = Watched(tmp_path)
    ends = sorted(min(cut, len(data)) for cut in cuts)
    for start, end in zip([0, *ends], [*ends, len(data)], strict=True):
        with path.open("ab") as file:
            file.write(data[start:end])
        watched.update()
    assert {key: run.records for key, run in watched.runs.items()} == read_curves(tmp_path)


def test_a_record_that_begins_anew_is_read_anew(tmp_path: Path) -> None:
    recorder = Recorder(tmp_path)
    for t in range(1, 6):
        recorder(RoundReport(t))
    watched = Watched(tmp_path)
    del recorder  # Windows cannot delete its open lock
    for file in tmp_path.iterdir():
        file.unlink()
    Recorder(tmp_path, name="second")(RoundReport(1))
    watched.update()
    assert [(run.name, run.records[-1]["round"]) for run in watched.runs.values()] == [("second", 1)]


def test_a_folder_without_a_record_is_one_line(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="folder"):
        Watched(tmp_path)
