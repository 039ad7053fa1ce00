"""`make guard` passes equal runs, and finds the smallest change of each kind."""

import dataclasses
import shutil

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord
from flwr.serverapp.strategy import FedAvg

from scripts.guard import rows
from scripts.guard.__main__ import ROOT, main, report
from scripts.guard.comparison import differences
from scripts.guard.federation import federate
from scripts.guard.task import Task
from scripts.guard.trace import Trace

LAST = 2


def traced(strategy=FedAvg, **options):
    trace = Trace()
    run = federate(trace, Task(), strategy(fraction_evaluate=0.0), rounds=LAST, **options)
    return trace, run


def passed(rounds):
    return {"row": {"rounds": rounds, "failure": None}}


@pytest.fixture(scope="module")
def base():
    return traced()[0].rounds


def first_differences(base, trace):
    found = differences(base, trace.rounds)
    assert report(passed(base), passed(trace.rounds)) == (not found)
    return {kind: (first.round_, first.item) for kind, (first, *_) in found.items()}


def one_ulp_more(array):
    values = array.numpy().copy()
    values.flat[0] = np.nextafter(values.flat[0], np.float32(np.inf))
    return Array(values)


def test_two_runs_agree(base):
    assert first_differences(base, traced()[0]) == {}


def test_one_ulp_in_the_model_is_found(base):
    class Nudged(FedAvg):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            if server_round == LAST:
                arrays = ArrayRecord({**arrays, "output.bias": one_ulp_more(arrays["output.bias"])})
            return arrays, metrics

    found = differences(base, traced(Nudged)[0].rounds)
    assert [(one.round_, one.item) for one in found["model"]] == [(LAST, "output.bias"), (LAST, "result: output.bias")]


def test_one_ulp_in_a_reply_is_found(base):
    def nudge(message, context, call_next):
        reply = call_next(message, context)
        if context.node_config["partition-id"] == 3:
            reply.content["arrays"]["norm.running_var"] = one_ulp_more(reply.content["arrays"]["norm.running_var"])
        return reply

    found = first_differences(base, traced(mods=(nudge,))[0])
    assert found["uplink arrays"] == (1, "node 3 train: arrays/norm.running_var")


def test_a_changed_header_is_found_as_nothing_else(base):
    class Tagged(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            return super().configure_train(server_round, arrays, ConfigRecord({**config, "tag": 1}), grid)

    found = differences(base, traced(Tagged)[0].rounds)
    assert list(found) == ["downlink headers"]
    assert {one.item.partition(": ")[2] for one in found["downlink headers"]} == {"config/tag"}


def test_a_changed_report_is_found_but_its_timings_are_not(base):
    trace, run = traced()
    last = run.reports[-1]
    trace.add_report(LAST, "report", dataclasses.replace(last, seconds={"aggregation": 1e9}, waited=1e9))
    assert first_differences(base, trace) == {}
    trace.add_report(LAST, "report", dataclasses.replace(last, step=np.nextafter(last.step, np.inf)))
    assert first_differences(base, trace) == {"report": (LAST, "report: step")}


def test_a_missing_round_is_found(base):
    shorter = {number: items for number, items in base.items() if number != str(LAST)}
    assert differences(base, shorter)["model"][0].round_ == differences(shorter, base)["model"][0].round_ == LAST


def test_a_row_without_its_feature_fails_even_if_both_versions_agree(monkeypatch):
    monkeypatch.setattr(rows, "federate", lambda trace, task: federate(trace, Task(), rounds=1))
    harmless = {"scaling": rows.run_row("scaling")}
    assert "AssertionError" in harmless["scaling"]["failure"]
    assert not report(harmless, harmless)


@pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")
def test_an_unknown_version_is_refused(capsys):
    assert main(["no-such-commit", "no-such-commit"]) == 2
    assert "no-such-commit" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("row", rows.ROWS)
def test_each_row_shows_its_feature(row):
    assert rows.run_row(row)["failure"] is None


@pytest.mark.processes
def test_each_side_runs_its_own_package(tmp_path, capsys):
    package = shutil.copytree(ROOT / "flwr_robustcomp", tmp_path / "flwr_robustcomp")
    with (package / "__init__.py").open("a", encoding="utf-8") as source:
        source.write("\nimport functools\nfrom flwr_robustcomp import configured_strategy\n")
        source.write("configured_strategy = functools.partial(configured_strategy, trim=0)\n")
    assert main([str(ROOT), str(tmp_path), "--rows", "sampling"]) == 1
    assert "model" in capsys.readouterr().out.splitlines()[-1].removeprefix("Changed: ").split(", ")
