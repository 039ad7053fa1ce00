"""Counts are checked before any work, and results show virtual time and negative losses as they are."""

import json

import pytest

from flwr_robustcomp.simulations.report.curves import against_time
from flwr_robustcomp.simulations.report.study import read_study
from flwr_robustcomp.simulations.report.verdicts import judge

SCENARIO = 'nodes = 5\nrounds = 2\nproblem = { name = "least-squares", samples = 20, dimension = 4 }\n'
SUITE = 'title = "Two"\nbyzantine = [0]\nstrategies = [{ name = "fed-avg" }, { name = "fed-median" }]\n[base]\n' + SCENARIO
CLOCK = "node_seconds = 617"
ADVISE = "advise --compressor l1-sign --nodes 9 --byzantine 1"


@pytest.mark.parametrize(
    "line",
    [
        *(f"trial app --{flag}" for flag in ("seeds 0", "seeds -1", "nodes 2", "jobs 0")),
        *(f"reproduce figure4 --{flag}" for flag in ("runs 0", "rounds 0", "seed -1", "jobs 0", "byzantine 0")),
        *(f"{ADVISE} --{flag}" for flag in ("nodes 0", "byzantine -1", "trim -1", "dimension 0")),
        "run a.toml --engine ray --dry-run --workers 0",
        "run a.toml --checkpoint folder --checkpoint-every 0",
        "compare a.toml --jobs 0",
        "compressors --dimension 0",
    ],
)
def test_a_bad_count_is_refused_before_anything_is_read_printed_or_written(main, tmp_path, line):
    *_, flag, value = line.split()
    done = main(*line.split())
    (error,) = done.stderr.splitlines()
    assert f" {flag[2:]} must" in error and error.endswith(value)
    assert (done.returncode, done.stdout, list(tmp_path.iterdir())) == (2, "", [])


@pytest.fixture
def no_report(monkeypatch):
    monkeypatch.setattr("flwr_robustcomp.simulations.report.report_for_paper", lambda folder: folder)


@pytest.mark.parametrize("clock", [CLOCK, ""])
@pytest.mark.parametrize(
    ("command", "text", "runs"), [("run", SCENARIO, 1), ("compare --jobs 1", SUITE, 2)], ids=["run", "compare"]
)
def test_the_table_and_the_summary_give_the_virtual_time(main, tmp_path, no_report, command, text, runs, clock):
    (tmp_path / "a.toml").write_text(text + clock)
    done = main(*command.split(), "a.toml")
    assert done.returncode == 0
    assert done.stdout.count("1,234") == 2 * runs if clock else "virtual" not in done.stdout


def test_negative_losses_are_ranked_judged_and_plotted(main, tmp_path, no_report):
    (tmp_path / "a.toml").write_text(SUITE + CLOCK)
    main("compare", "a.toml", "--jobs", "1", "--out", "out")
    records = map(json.loads, (path := tmp_path / "out/rounds.jsonl").read_text().splitlines())
    losses = [1.0, -1.0, -2.0, 1.0, -1.0, -2.1]
    path.write_text("".join(json.dumps(record | {"error": loss}) + "\n" for record, loss in zip(records, losses, strict=True)))
    (section,) = read_study(tmp_path / "out").sections
    verdicts, (setting,) = judge(section), section.settings
    assert [(final.mean, verdicts.grade(defence, setting)) for defence, final in verdicts.ranked(setting)] == [
        (-2.1, "holds"),
        (-2.0, "holds"),
    ]
    assert against_time(section)[0].charts[0].y.low <= -2.1
