"""Configuration files, paths and labels as users write them."""

import io
import sys

import matplotlib
import pytest

from flwr_robustcomp.cli.console import toml_value
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.roster import load_roster
from flwr_robustcomp.simulations.paper.figures import draw
from flwr_robustcomp.simulations.scenario import Scenario, load_toml

SMALL = 'nodes = 4\nrounds = 1\nproblem = { name = "least-squares", samples = 8, dimension = 4 }\n'


@pytest.fixture
def home(tmp_path, monkeypatch):
    (tmp_path / "home").mkdir()
    for variable in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(variable, str(tmp_path / "home"))
    return tmp_path / "home"


@pytest.mark.parametrize("newline", ["\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
def test_windows_encodings_keep_values_and_line_numbers(home, encoding, newline):
    (home / "a.toml").write_text('# 5 €\nnodes = "Zürich"\n', encoding=encoding, newline=newline)
    assert load_toml("~/a.toml") == {"nodes": "Zürich"}
    with pytest.raises(ConfigurationError, match=r"a\.toml:2: nodes"):
        Scenario.from_toml("~/a.toml")


BAD_TOML = {
    "deep lists": ("a = " + "[" * 5000 + "]" * 5000, "32 deep"),
    "deep tables": ("a = " + "{a = " * 40 + "1" + "}" * 40, "32 deep"),
    "deep key": ("a" + ".a" * 5000 + " = 1", "32 deep"),
    "long number": ("a = " + "9" * 5000, "digits"),
    "date": ("problem.data_dir = 2024-01-02", "data_dir .* quotes"),
    "Windows path": (r'a = "C:\Users\me"', "single quotes"),
}


@pytest.mark.parametrize("load", [load_toml, load_roster])
@pytest.mark.parametrize("kind", BAD_TOML)
def test_unusable_toml_is_named(tmp_path, load, kind):
    text, cause = BAD_TOML[kind]
    (tmp_path / "a.toml").write_text(text)
    with pytest.raises(ConfigurationError, match=rf"a\.toml.*{cause}"):
        load(tmp_path / "a.toml")


@pytest.mark.parametrize("path", ["~/data", "/data/my sites", r"C:\Users\me", "2024-01-02"])
def test_a_path_needs_no_toml_quotes_on_the_command_line(path):
    assert toml_value("set", path) == path


def test_paths_and_warnings_are_printed_literally(main, tmp_path):
    (tmp_path / "[red]a.toml").write_text(SMALL + 'attack = "sign-flip"')
    done = main("run", "[red]a.toml", "--out", "res[v2]")
    assert all(text in done.stdout for text in ("res[v2]", "[red]a", "warning: attack 'sign-flip'"))
    assert "[red]a" in done.stderr
    assert r"\x1b[31m\nx" in main("run", "[red]a.toml", "--set", "\x1b[31m\nx=1").stderr


@pytest.mark.slow
def test_compare_takes_a_tilde_any_label_and_a_legacy_code_page(main, home, monkeypatch):
    strategies = r'strategies = [{ name = "fed-avg", label = "[/x] :smile: λ \u001b[31m" }]'
    (home / "a.toml").write_text(f'title = "T"\n{strategies}\n[base]\n{SMALL}attack = "zero"', encoding="utf-8")
    output = io.BytesIO()
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", stream := io.TextIOWrapper(output, "cp1252"))
        assert main("compare", "~/a.toml", "--out=~/res[v2]", "--jobs=1").returncode == 0
    stream.flush()
    assert output.getvalue().count(rb"[/x] :smile: \u03bb \x1b[31m") == 2  # table and sentence
    assert b"warning: a: attack 'zero'" in output.getvalue()
    assert (home / "res[v2]" / "tables-and-figures" / "a-heat-map.pdf").exists()


def test_a_plot_shows_labels_literally(tmp_path):
    text = r"_ours ($\bm{x}$, $5%$, \$)"
    with matplotlib.rc_context({"svg.fonttype": "none"}):
        draw(tmp_path / "a.svg", text, [(text, [(text, [[2.0, 1.0]])])], metric=text)
    assert (tmp_path / "a.svg").read_text(encoding="utf-8").count(f">{text}</text>") == 4


def test_progress_is_logged_where_there_is_no_terminal(main, tmp_path, monkeypatch):
    monkeypatch.setattr("flwr_robustcomp.cli.console._LOG_SECONDS", 0)
    (tmp_path / "a.toml").write_text(SMALL)
    assert "50% (1/2)" in main("run", "a.toml", "--set", "rounds=2").stderr
