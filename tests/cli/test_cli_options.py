"""Options that the commands share, and what `robustcomp list` says."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from flwr_robustcomp.cli import app, console
from flwr_robustcomp.cli.listing import KINDS
from flwr_robustcomp.observers.records.curves import read_curves
from tests.docs.commands import check
from tests.simulations.bad_inputs import COMMON
from tests.support.command_line import Main

SUITE = """title = "Tiny"
[base]
nodes = 10
rounds = 3
problem = { name = "least-squares", samples = 80, dimension = 12 }
[[strategies]]
name = "fed-avg"
"""


@pytest.fixture
def scenario(tmp_path: Path) -> Path:
    path = tmp_path / "scenario.toml"
    path.write_text(COMMON + 'strategy = "norm-threshold"\nrounds = 3\n', encoding="utf-8")
    return path


@pytest.fixture
def suite(tmp_path: Path) -> Path:
    path = tmp_path / "suite.toml"
    path.write_text(SUITE, encoding="utf-8")
    return path


def test_set_takes_the_place_of_what_the_file_says(main: Main, scenario: Path, tmp_path: Path) -> None:
    done = main("run", scenario, "--out", "here", "--set", "rounds=2", "--set", "strategy.trim=1")
    assert done.returncode == 0, done.stderr
    (curve,) = read_curves(tmp_path / "here").values()
    assert [len(record.get("trimmed", ())) for record in curve] == [0, 1, 1]


def test_a_dry_run_says_what_would_run_and_what_to_know_before(main: Main, scenario: Path, tmp_path: Path) -> None:
    done = main("run", scenario, "--dry-run", "--set", "strategy.trim=1")
    assert "warning: strategy.trim = 1" in done.stdout
    assert all(part in done.stdout for part in ("least-squares", "gaussian-noise", "l1-sign", "trim=1", "3 rounds"))
    assert list(tmp_path.iterdir()) == [scenario]
    enough = main("run", scenario, "--dry-run", "--set", "strategy.trim=byzantine")
    assert "warning" not in enough.stdout + enough.stderr


@pytest.mark.slow
def test_a_dry_run_of_a_suite_counts_what_is_there(main: Main, suite: Path) -> None:
    asked = ("compare", suite, "--jobs", "1", "--set", "seeds=[1, 2]")
    assert "2 of 2 runs" in main(*asked, "--dry-run").stdout
    told = main(*asked, "--verbose").stdout
    assert "suite/0 none/l1-sign/fed-avg/seed 2: error " in told
    assert "0 of 2 runs" in main(*asked, "--dry-run").stdout


def test_quiet_prints_errors_only_and_only_once(main: Main, scenario: Path) -> None:
    done = main("run", scenario, "--quiet")
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    assert not console.out.quiet
    assert "nodes" in main("run", scenario, "-q", "--set", "nodes=0").stderr


@pytest.mark.slow
def test_a_verbose_report_names_its_files(main: Main, scenario: Path, tmp_path: Path) -> None:
    assert main("run", scenario, "--out", "out", "--quiet").stdout == ""
    told = main("report", "out", "--csv", "tables", "--verbose").stdout.splitlines()
    assert {f"  {file.relative_to(tmp_path)}" for file in (tmp_path / "tables").iterdir()} <= set(told)


def test_a_quiet_advice_is_its_verdicts(main: Main) -> None:
    asked = ("advise", "--nodes", "200", "--byzantine", "20", "--compressor", "l1-sign")
    lines = main(*asked, "--quiet").stdout.splitlines()
    assert [line.partition(" (")[0] for line in lines] == ["Algorithm 1", "Algorithm 2"]
    assert set(lines) < set(main(*asked).stdout.splitlines())


@pytest.mark.parametrize("kind", KINDS)
def test_everything_is_listed_with_a_line(main: Main, kind: str) -> None:
    lines = {line.split()[0]: line.split()[1:] for line in main("list", kind).stdout.splitlines() if line.strip()}
    assert lines.keys() >= KINDS[kind]().keys()
    assert all(lines[name] for name in KINDS[kind]())


def test_defences_are_listed_by_the_name_that_files_give_them(main: Main) -> None:
    assert main("list", "strategies").stdout == main("list", "defences").stdout


@pytest.mark.parametrize("command", [command.name or "" for command in app.registered_commands])
def test_every_help_ends_with_an_example_that_works(main: Main, command: str) -> None:
    _, _, example = " ".join(main(command, "--help").stdout.split()).partition("Example: ")
    assert example.startswith(f"robustcomp {command}")
    check(shlex.split(example))


@pytest.mark.parametrize(("kind", "names"), [("attacks", {"ALIE", "IPM"}), ("defences", {"RFA", "CWTM", "NNM", "dnc"})])
def test_the_list_has_the_fields_names(main, kind, names):
    assert names <= set(re.findall(r"\w+", main("list", kind).stdout))
