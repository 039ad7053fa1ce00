"""No file of a trial or a suite holds a value of the app's configs."""

import json
import pickle
import random
import shlex
from pathlib import Path

import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.migrations.records import upgraded_start
from flwr_robustcomp.observers.records.curves import read_cells
from flwr_robustcomp.simulations.records.redaction import redacted_arguments
from flwr_robustcomp.simulations.report import report
from flwr_robustcomp.simulations.report.study import read_study
from flwr_robustcomp.simulations.report.trial import verdict_of
from flwr_robustcomp.simulations.runs.sweep import run_cells
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.flower_app import FlowerApp
from tests.simulations.trial.tiny_app import write_app
from tests.support.command_line import caller

QUOTING = """    told = f"{context.run_config} {context.node_config}".upper()
    assert told.count("S3CRET") == 3 and context.run_config["pin"] == 90817263
    assert context.run_config.get("robustcomp.compressor") != "l1-sign", told
    assert task.loss(message.content["arrays"].to_numpy_ndarrays()) < 100, told
    node, mu ="""
CHANGES = {"rounds = 3\n": 'rounds = 3\npin = 0\nkey = ""\ntoken = "s3cret-in-file"\n', "    node, mu =": QUOTING}
TRIAL = ("--nodes", "5", "--seeds", "1", "--jobs", "1", "-c", "key='s3cret' pin=90817263", "--node-config=password='s3cret'")


def leaks(paths):
    return [path.name for path in paths if any(value in path.read_bytes().lower() for value in (b"s3cret", b"90817263"))]


@pytest.fixture
def main(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("flwr_robustcomp.simulations.trial.plan._ATTACKS", [{"name": "scaling", "factor": -1e3}])
    monkeypatch.setattr("flwr_robustcomp.simulations.report.page.STILLS", 0)
    return caller(tmp_path, monkeypatch, capsys)


@pytest.mark.slow
def test_a_trial_stores_no_value_even_if_the_app_quotes_it(tmp_path, main):
    result = main("trial", write_app(tmp_path, CHANGES), "--out", "out", "--all", *TRIAL)
    out = tmp_path / "out"
    assert "S3CRET" in result.stderr
    assert any(line.failure for line in read_cells(out))
    for name in ("rounds.jsonl", "report.html"):
        assert "AssertionError" in (out / name).read_text("utf-8")
    assert not leaks(out.iterdir())
    page, _, tables = report(out, csv=tmp_path / "csv")
    shared = "".join(file.read_text("utf-8") for file in (page, *tables))
    for line in read_cells(out):  # a password could be guessed against each of these hashes
        app = line.scenario["app"]
        assert not [digest for digest in (line.cell, app["digest"], app["config_digest"]) if digest in shared]

    copied = main(*shlex.split(read_study(out).starts[-1]["command"])[1:])
    assert copied.returncode and "give them again" in copied.stderr
    with pytest.raises(ConfigurationError, match="give them again"):
        run_cells([Scenario.parse(read_cells(out)[0].scenario)], out)


@pytest.mark.slow
def test_a_report_hides_the_values_of_records_that_have_them(tmp_path, main, monkeypatch):
    with monkeypatch.context() as earlier:
        package = "flwr_robustcomp.simulations"
        earlier.setattr(FlowerApp, "concealed", lambda app: app)
        earlier.setattr(f"{package}.trial.diff.config_lines", lambda text: ())
        for name in (
            "records.provenance.redacted_arguments",
            "records.run_index.redacted_message",
            "apps.run.redacted_message",
        ):
            earlier.setattr(f"{package}.{name}", lambda value: value)
        main("trial", write_app(tmp_path, CHANGES), "--out", "out", "--all", *TRIAL)
    out = tmp_path / "out"
    notes = json.loads((out / "app.json").read_text("utf-8"))
    diffs = dict.fromkeys(notes["diffs"], notes["diffs"]["sparse"])
    (out / "app.json").write_text(json.dumps(notes | {"format": 1, "diffs": diffs}))
    assert {"app.json", "cells.jsonl", "rounds.jsonl", "runs.jsonl"} <= set(leaks(out.iterdir()))

    page, words, files = report(out, csv=tmp_path / "csv")
    assert not leaks([page, *files]) and "S3CRET" not in " ".join(words)
    assert not any(line.cell in page.read_text("utf-8") for line in read_cells(out))
    study = read_study(out)
    assert len(study.sections[0].runs) == 2 * 6
    assert "+robustcomp.compressor" in verdict_of(study).diff


@pytest.mark.parametrize("jobs", [pytest.param("1", marks=pytest.mark.slow), pytest.param("2", marks=pytest.mark.processes)])
def test_a_suite_shows_what_it_sweeps_and_notices_a_hidden_change(jobs, tmp_path, main):
    check = '    assert context.run_config["key"].startswith("s3cret") and context.node_config["password"] == "s3cret"\n'
    write_app(tmp_path, {"rounds = 3\n": 'rounds = 1\nkey = ""\nrate = 0\n', "    node, mu =": f"{check}    node, mu ="})
    (tmp_path / "suite.toml").write_text(
        "title = 'T'\nstrategies = ['app']\nsweep.app.run_config.rate = [0.125, 0.375]\n"
        "base = { nodes = 3, app = { path = 'tiny', node_config = [{ password = 's3cret' }] } }"
    )
    out = tmp_path / "out"
    for key, runs in (("s3cret1", 2), ("s3cret1", 2), ("s3cret2", 4)):
        result = main("compare", "suite.toml", "--out", out, "--jobs", jobs, "--set", f"app.run_config.key={key}")
        assert result.returncode == 0, result.stderr
        assert len((out / "costs.jsonl").read_text().splitlines()) == runs
    assert "rate = 0.375" in report(out)[0].read_text("utf-8")
    assert [len(section.runs) for section in read_study(out).sections] == [1, 1]
    assert not leaks(filter(Path.is_file, out.rglob("*")))


def test_no_form_of_an_option_keeps_its_value():
    hidden = [
        ["--run-config", "k='s3cret'"],
        ["--run-config=a=1 k='s3cret'"],
        ["-c", 'k="s3cret"'],
        ["-ck='s3cret'"],
        ["--node-config", "k='s3cret'"],
        ["--set", "app.run_config.k=s3cret"],
        ["--set=base.app.node_config.0.k = 's3cret'"],
        ["--set", "app={path='a', run_config={k='s3cret'}}"],
        ["--set", "base={app={path='a', run_config={k='s3cret'}}}"],
    ]
    kept = [["--nodes", "5"], ["--set", "app.metric=loss"], ["--checkpoint", "my-checkpoints"], ["--set", "rounds=3"]]
    generator = random.Random(0)
    for _ in range(200):
        options = generator.sample(hidden + kept, 3)
        arguments = [word for option in options for word in option]
        stored = list(redacted_arguments(arguments))
        start = upgraded_start({"command": shlex.join(["robustcomp", *arguments])})
        assert "s3cret" not in " ".join(stored) + start["command"]
        assert all(word in stored for option in options if option in kept for word in option)


def test_the_digest_has_a_salt_and_tells_values_apart():
    apps = [
        FlowerApp(path="a", run_config={"pin": 1}),
        FlowerApp(path="b", run_config={"pin": 1}),
        FlowerApp(path="a", run_config={"pin": "1"}),
    ]
    assert len({app.concealed().config_digest for app in apps}) == len(apps)
    for app in apps:
        sent_to_a_worker = pickle.dumps(Scenario(app=app.concealed()).model_dump())
        assert Scenario.parse(pickle.loads(sent_to_a_worker)).app.revealed() == app
