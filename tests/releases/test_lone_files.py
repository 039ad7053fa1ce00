"""The privacy ledger and the ``record=`` file state their format; those of 0.2.0 have none, and still open."""

import pytest

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp.clients.mods.local_privacy import spend
from flwr_robustcomp.observers.records.record import read_records
from tests.releases import stored
from tests.releases.conftest import V2_TRIAL, sample_since


@pytest.mark.parametrize("kept", sample_since(V2_TRIAL), indirect=True)
def test_a_released_ledger_keeps_its_count_and_its_form(kept, tmp_path):
    path = tmp_path / "privacy-spent.txt"
    before = path.read_bytes()
    for _ in range(2):
        spend(path, 0.25, 4)
    with pytest.raises(ConfigurationError, match="spent:"):
        spend(path, 0.25, 4)
    assert path.read_bytes() == before + b"0.25\n" * 2


@pytest.mark.parametrize("begun", [b"", b"format 1\n"], ids=["alone", "beside another run"])
def test_a_new_ledger_states_its_format_which_costs_nothing(tmp_path, begun):
    (path := tmp_path / "ledger").write_bytes(begun)
    for _ in range(2):
        spend(path, 0.25, 2)
    assert path.read_bytes() == begun + b"format 1\n0.25\n0.25\n"


@pytest.mark.parametrize("content", [b"format 2\n0.25\n", b"0.25\nformat 2\nanything"])
def test_a_newer_ledger_is_refused_and_left_alone(tmp_path, content):
    (path := tmp_path / "ledger").write_bytes(content)
    with pytest.raises(ConfigurationError, match=r"\A.*at most 1, got 2.*\Z"):
        spend(path, 0.25, 9)
    assert path.read_bytes() == content


def test_a_released_record_is_extended_by_lines_with_a_format(kept, tmp_path):
    before = list(read_records(path := tmp_path / "record.jsonl"))
    stored.record_alone(path)
    records = list(read_records(path))
    assert records[:2] == before
    assert [record["round"] for record in before] == [0, 1]
    assert [(record["round"], record["format"]) for record in records[2:]] == [(0, 11), (1, 11)]


def test_a_newer_record_is_refused_and_left_alone(tmp_path):
    (path := tmp_path / "record.jsonl").write_bytes(content := b'{"round": 0}\n{"format": 12}\n{"half a li')
    with pytest.raises(ConfigurationError, match=r"\A.*at most 11, got 12.*\Z"):
        stored.record_alone(path)
    assert path.read_bytes() == content
