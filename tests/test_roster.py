"""Roster files, the run config, and names in records, `watch` and drafts."""

import pytest
from typer.testing import CliRunner

from flwr_robustcomp import ConfigurationError, Identity, RobustCompressed, Settings
from flwr_robustcomp.cli import app
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.roster import Site, load_roster
from tests.strategies.core.test_weighting import FIRST, SIZES, similar, step_of

ID = 18446744073709551557


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("r.toml", f'\ufeff[{ID}]\nname = "007"\nexamples = 1250\ntrusted = true\n[7]\n'),
        ("r.csv", f"node_id,name,examples,trusted\n{ID},007,1250,yes\n7\n"),
        (
            "r.CSV",
            f"\ufeffSites;;;;\r\n\r\nName;Node ID;Examples;Trusted;Phone\r\n007;'{ID};1.250,00;TRUE;1\r\n;;;;\r\n;7;n/a;;",
        ),
    ],
)
def test_every_form_gives_the_same_roster(tmp_path, name, text):
    (tmp_path / name).write_bytes(text.encode())
    assert load_roster(tmp_path / name).sites == {ID: Site("007", 1250, True), 7: Site()}


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("node_id;examples\n1,84467E+19;5", "line 2.*rounded"),
        ("node_id,examples\n18446744073709500000,5", "line 2.*rounded"),
        ("node_id,examples\n7,5\n7,6", "line 3.*twice"),
        ("node_id,examples\n7,2.5", "whole"),
        ("node_id,exampels\n7,5", "did you mean 'examples'"),
        ("node_id,trusted\n7,maybe", "'maybe'"),
        ("name,examples\na,5", "node_id"),
        ({float(ID): {}}, "node id"),
        ({2**64: {}}, "node id"),
        ({7: {}, "7": {}}, "twice"),
        ({7: 100}, "table"),
        ({7: {"examples": -1}}, "-1"),
        ({7: {"trusted": "false"}}, "'false'"),
        ({7: {"size": 1}}, "'size'"),
    ],
)
def test_a_bad_roster_gets_its_cause(tmp_path, source, cause):
    (path := tmp_path / "r.csv").write_text(str(source))
    with pytest.raises(ConfigurationError, match=cause):
        load_roster(path if isinstance(source, str) else source)


@pytest.mark.parametrize("partition_of", [None, {1000: 0}])
def test_a_partition_must_be_one_that_the_grid_knows(partition_of):
    with pytest.raises(ConfigurationError, match="partition-1"):
        load_roster({"partition-1": {}}).resolved(partition_of)


def test_only_the_server_needs_the_file(tmp_path):
    settings = Settings.from_run_config({"robustcomp.strategy.roster": str(path := tmp_path / "r.toml")})
    settings.make_mod()
    with pytest.raises(ConfigurationError, match="cannot be read"):
        settings.make_strategy()
    path.write_text("7.examples = 5")
    assert settings.make_strategy().roster == Settings().make_strategy(roster={7: {"examples": 5}}).roster != load_roster(None)
    with pytest.raises(ConfigurationError, match="set by the table"):
        settings.make_strategy(roster={})
    with pytest.raises(ConfigurationError, match="roster must be left out"):
        Settings(strategy="fed-avg").make_strategy(roster=path)


def test_a_name_stays_text_in_the_log_in_watch_and_in_the_draft(tmp_path, caplog):
    name, rows = '[/b] "Zü" \\ 🏥', similar(7)
    rows[0] *= -1
    with caplog.at_level("INFO", logger="flwr"):
        step_of(
            RobustCompressed(compressor=Identity(), roster={FIRST: {"name": name}}, on_round=Recorder(tmp_path)), rows, SIZES
        )
    assert f"{name} dropped" in caplog.text
    assert CliRunner().invoke(app, ["watch", str(tmp_path), "--tui"]).output.count("[/b]") >= 2  # its row, and the warning
    (draft := tmp_path / "draft.toml").write_text(CliRunner().invoke(app, ["roster", str(tmp_path)]).output, encoding="utf-8")
    assert load_roster(draft).sites == {FIRST + i: Site(None if i else name, size) for i, size in enumerate(SIZES)}
