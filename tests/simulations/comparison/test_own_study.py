"""A comparison with the user's own code: its figures are of the present files, and never hide what went wrong."""

import contextlib
import csv
import importlib
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp.errors import NodeError
from flwr_robustcomp.observers.records.curves import read_cells, read_curves
from flwr_robustcomp.observers.records.record import Recorder
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.comparison.compare import compare
from flwr_robustcomp.simulations.engines.incidents import collecting_warnings
from flwr_robustcomp.simulations.engines.ray_session import ray_session
from flwr_robustcomp.simulations.records.caveats import MARK
from flwr_robustcomp.simulations.records.provenance import note_start
from flwr_robustcomp.simulations.report.export import run_table
from flwr_robustcomp.simulations.report.study import read_study
from flwr_robustcomp.simulations.runs.sweep import SweepError, run_cells
from flwr_robustcomp.simulations.scenario.setup import make_strategy, too_small_a_trim
from flwr_robustcomp.simulations.scenario.suite import Suite
from tests.simulations.kit import ROOT, descendants, nothing_left_running, until
from tests.support.command_line import caller

EXAMPLES = Path(__file__).parents[3] / "examples"
OUT = Path("out")
FILES = {
    "own_rule.py": """
from flwr_robustcomp.strategies import CompressedStrategy, Outcome
class Rule(CompressedStrategy):
    def aggregate(self, round_, state):
        from own_tools.steps import scale
        import numpy, torch
        with open("rule.txt", "a") as log: log.write("a round")
        return Outcome((scale() + numpy.random.rand() * torch.rand(1)) * round_.rows().mean(0), [1 / len(round_)] * len(round_))
""",
    "own_tools/__init__.py": "",
    "own_tools/steps.py": "from .deep.files import scale",
    "own_tools/deep/files.py": "import pathlib\ndef scale(): return float(pathlib.Path('scale.txt').read_text())",
    "scale.txt": "0.5",
    "own_net.py": "from torch import nn\ndef net(): return nn.Sequential(nn.Flatten(), nn.Linear(1, 2))",
    "own_attack.py": """
import warnings
from flwr_robustcomp.clients import LabelAttack, UpdateAttack
from flwr_robustcomp.simulations.attacks import Collusion
class Reverse(UpdateAttack):
    name = "reverse"
    def transform(self, x, rng): return -x * x.clone().uniform_()
class Update(Reverse):
    def transform(self, x, rng): return int("slip")
class Labels(LabelAttack):
    name = "labels"
    def relabel(self, labels, num_classes, rng): return int("slip")
class Warns(Labels):
    def relabel(self, labels, num_classes, rng): return warnings.warn("few labels") or labels
class Together(Collusion):
    name = "together"
    def craft(self, seen, state): return int("slip")
""",
    "data/rows.csv": "x,y\n" + "".join(f"{i * i},{i > 20}\n" for i in range(40)),
    "notes.py": "",
}
BASE = {"nodes": 3, "rounds": 2, "problem": {"name": "classification", "data": "csv", "data_dir": "data", "label": "y"}}
RUNS = {
    "plain": Scenario.parse(BASE | {"attack": "own_attack:Reverse"}),
    "rule": Scenario.parse(BASE | {"strategy": "own_rule:Rule"}),
    "attack": Scenario.parse(BASE | {"attack": "own_attack:Reverse", "byzantine": 1}),
    "model": Scenario.parse(BASE | {"problem": BASE["problem"] | {"model": "own_net:net"}}),
}


def restart():
    for name in [name for name in sys.modules if name.startswith("own_") or name in ("rule", "model", "attack")]:
        del sys.modules[name]
    importlib.invalidate_caches()


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # Python misses an edit of equal size within a second
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    restart()


def repeated(out=OUT):
    done = []
    curves = run_cells(RUNS.values(), out, finished=lambda scenario, record: done.append(scenario))
    return [name for name, scenario in RUNS.items() if scenario in done], curves


def edit(name, old, new):
    Path(name).write_text(FILES[name].replace(old, new), newline="")
    restart()


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (("own_rule.py", "mean", "sum"), ["rule"]),
        (("own_tools/deep/files.py", "float", "2 * float"), ["rule"]),
        (("scale.txt", "5", "7"), ["rule"]),
        (("own_attack.py", "-x", "-2 * x"), ["attack"]),
        (("own_net.py", "nn.Linear", "nn.Tanh(), nn.Linear"), ["model"]),
        (("data/rows.csv", "5,", "500,"), list(RUNS)),
        (("notes.py", "", "pass"), []),
    ],
)
def test_an_edit_repeats_the_runs_that_used_the_file(change, expected, caplog):
    _, before = repeated()
    edit(*change)
    names, after = repeated()
    assert names == expected == [name for name, run in RUNS.items() if before[run.key] != after[run.key]]
    assert ("changed" in caplog.text) == bool(expected)
    restart()
    assert repeated() == ([], after)


def test_an_interrupted_repeat_keeps_no_round_of_the_old_code():
    def interrupt(key, record):
        raise KeyboardInterrupt

    repeated()
    edit("scale.txt", "5", "7")
    with pytest.raises(KeyboardInterrupt):
        run_cells(RUNS.values(), OUT, observe=interrupt)
    assert repeated() == (["rule"], repeated(Path("fresh"))[1])


def test_a_finished_run_outlasts_failed_repeats_unseen():
    _, before = repeated()
    for typo in ("maen", "men"):
        edit("own_rule.py", "mean", typo)
        with pytest.raises(SweepError):
            repeated()
        assert sum(len(section.runs) for section in read_study(OUT).sections) == len(RUNS) - 1
    edit("own_rule.py", "", "")
    assert repeated() == ([], before)
    assert not any("own_rule.py" in row[-1] for row in run_table(read_study(OUT)).rows)
    assert not (OUT / "previous-runs").exists()


@pytest.mark.slow
def test_an_interrupt_before_any_write_leaves_a_finished_run(monkeypatch):
    def interrupting(write):
        def counted(*arguments):
            if next(countdown, None) == 0:
                raise KeyboardInterrupt
            write(*arguments)

        return counted

    rule = RUNS["rule"]
    before = run_cells([rule], OUT)
    monkeypatch.setattr(Recorder, "__call__", interrupting(Recorder.__call__))
    monkeypatch.setattr(os, "replace", interrupting(os.replace))
    for writes in range(6):  # the copy, the deletion, the index, and three rounds
        for scale in ("7", "5"):  # the repeat, and then the way back
            edit("scale.txt", "5", scale)
            countdown = iter(range(writes, -1, -1))
            with contextlib.suppress(KeyboardInterrupt):
                run_cells([rule], OUT)
        countdown = iter(())
        assert run_cells([rule], OUT) == before
    assert len((OUT / "costs.jsonl").read_text().splitlines()) == 1


@pytest.mark.parametrize("options", [(), ("--checkpoint", "saved")])
def test_the_command_run_keeps_a_finished_run_too(tmp_path, monkeypatch, capsys, options):
    main = caller(tmp_path, monkeypatch, capsys)
    Path("s.toml").write_text('nodes = 3\nrounds = 2\nstrategy = "own_rule:Rule"\nproblem = "digits"')
    assert main("run", "s.toml", "--out", "out").returncode == 0
    before = read_curves(OUT)
    edit("scale.txt", "0.5", "half")
    with contextlib.suppress(ValueError):
        main("run", "s.toml", "--out", "out", *options)
    assert not read_study(OUT).sections[0].runs
    edit("scale.txt", "", "")
    assert run_cells([Scenario.from_toml("s.toml")], OUT, observe=must_not_run) == before
    assert main("run", "s.toml", "--out", "out").returncode == 0
    assert read_curves(OUT) == before


def must_not_run(key, record):
    pytest.fail("a finished run was repeated")


@pytest.mark.processes
@pytest.mark.posix("finds Ray's processes in /proc")
@pytest.mark.usefixtures("ray_dir")
def test_a_comparison_on_ray_that_is_killed_in_a_repeat_loses_no_run():
    base = 'base = { nodes = 3, rounds = 3, problem = { name = "least-squares", samples = 30, dimension = 4 } }'
    Path("s.toml").write_text(f'title = "T"\nstrategies = ["own_rule:Rule"]\nbyzantine = [0]\nseeds = [0, 1, 2]\n{base}')
    runs = [cell.scenario for cell in Suite.from_toml("s.toml").cells()]
    before = run_cells(runs, OUT)
    # The first round is slow enough to be reported, and the second outlasts the test.
    stalling = "import time\npauses = [600, 1]\ndef scale(): return time.sleep(pauses.pop()) or 9.0"
    Path("own_tools/steps.py").write_text(stalling)
    command = [sys.executable, "-B", "-m", "flwr_robustcomp.cli", "compare", "s.toml", "--jobs", "2", "--out", "out"]
    with nothing_left_running(), subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(ROOT)}) as driver:
        try:
            assert until(lambda: 2 in map(len, read_curves(OUT).values()), patience=240)
        finally:
            for process in (driver.pid, *descendants(driver.pid)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process, signal.SIGKILL)
    assert not read_study(OUT).sections[0].runs
    edit("own_tools/steps.py", "", "")
    assert run_cells(runs, OUT, observe=must_not_run) == before


OBSERVED = """
import functools, importlib, pathlib, torch
@functools.cache
def total(): return sum(float(file.read_text()) for file in pathlib.Path("parts").glob("*.txt"))
def scale():
    count, saved = pathlib.Path("count.txt"), "state.pt"
    count.write_text(count.read_text() + "1" if count.exists() else "")
    torch.save(count.read_text(), saved)
    return total() + importlib.import_module("own_" + "late".lower()).SCALE
"""


def test_the_inputs_are_what_a_run_reads_and_not_what_it_writes():
    Path("parts").mkdir()
    files = {"own_tools/steps.py": OBSERVED, "parts/a.txt": "0.1", "own_late.py": "SCALE = 0.1"}
    runs = [RUNS["rule"], RUNS["rule"].varied(seed=1)]
    before = {}
    for edits in (files, {"parts/a.txt": "0.2"}, {"parts/b.txt": "0.3"}, {"own_late.py": "SCALE = 0.4"}):
        for name, text in edits.items():
            Path(name).write_text(text)
        restart()
        after = run_cells(runs, OUT)
        assert all(after[key] != before.get(key) for key in after)
        before = run_cells(runs, OUT, observe=must_not_run)


def test_data_beside_the_records_count_and_a_report_does_not():
    out = Path("data")
    note_start(out, [])
    repeated(out)
    (out / "tables").mkdir()
    for name in ("report.html", "tables/runs.csv"):
        (out / name).touch()
    assert repeated(out)[0] == []
    edit("data/rows.csv", "5,", "500,")
    assert repeated(out)[0] == list(RUNS)


@pytest.mark.parametrize("change", [("own_rule.py", "mean", "sum"), ("scale.txt", "5", "7")])
def test_a_run_during_which_a_file_is_edited_is_repeated(change):
    name, old, new = change
    run_cells(
        [RUNS["rule"]],
        OUT,
        observe=lambda _, record: record["round"] == 1 and Path(name).write_text(FILES[name].replace(old, new)),
    )
    assert name != "own_rule.py" or name in run_table(read_study(OUT)).rows[0][-1]  # a data file may be the run's output
    restart()
    assert "rule" in repeated()[0]


@pytest.mark.parametrize("has_run", [False, True])
def test_a_process_that_still_has_the_old_code_is_refused(has_run):
    module = importlib.import_module("own_rule")
    if has_run:  # then even an edit outside the functions shows
        run_cells([RUNS["rule"]], Path("earlier"))
    source = FILES["own_rule.py"]
    Path("own_rule.py").write_text(source + "LIMIT = 1" if has_run else source.replace("mean", "sum"))
    with pytest.raises(ConfigurationError, match="reload own_rule"):
        repeated()
    importlib.reload(module)
    assert repeated()[0] == list(RUNS)


def test_a_function_that_was_compiled_anew_is_no_edit(monkeypatch):
    function = importlib.import_module("own_rule").Rule.aggregate
    function.__code__ = function.__code__.replace(co_firstlineno=99)  # as type checkers' decorators do
    monkeypatch.setattr("flwr_robustcomp.simulations.records.inputs._STARTED", float("inf"))  # the file is older
    assert RUNS["rule"].key in run_cells([RUNS["rule"]], OUT)


def test_a_report_marks_a_run_that_was_not_repeated_with_the_others():
    run_cells([RUNS["rule"], RUNS["rule"].varied(seed=1)], OUT)
    edit("scale.txt", "5", "7")
    run_cells([RUNS["rule"]], OUT)
    assert ["scale.txt" in row[-1] for row in run_table(read_study(OUT)).rows] == [False, True]


def check_failures_and_warnings(jobs):
    attacks = [f"own_attack:{name}" for name in ("Update", "Labels", "Together", "Warns", "Reverse")]
    suite = Suite.parse({"title": "T", "base": BASE, "strategies": ["fed-avg"], "attacks": attacks, "byzantine": [1]})
    with pytest.raises(SweepError, match="slip") as caught:
        compare({"t": suite}, OUT, jobs=jobs)
    (finding,) = caught.value.findings
    assert caught.value.details.count('own_attack.py", line') == 3
    assert [group.attack for group in finding.failed] == attacks[:3]
    assert [row.mark for row in finding.rows] == [MARK, ""]
    runs = list(csv.DictReader(run_table(read_study(OUT)).csv().splitlines()))
    assert [run["status"] for run in runs] == ["failed"] * 3 + ["finished"] * 2
    assert "few labels" in runs[3]["warnings"] and float(runs[4]["loss"]) > 0


@pytest.mark.filterwarnings("default:few labels")
def test_an_exception_fails_its_run_alone_and_a_warning_marks_its_figure():
    check_failures_and_warnings(jobs=1)


@pytest.mark.slow
def test_exceptions_and_warnings_come_back_from_ray():
    with ray_session(None, num_cpus=2):
        check_failures_and_warnings(jobs=2)
        run_cells([RUNS["rule"]], OUT, jobs=2)
        assert {"scale.txt", "rule.txt"} & read_cells(OUT)[-1].inputs.keys() == {"scale.txt"}
        with pytest.raises(NodeError, match="slip") as caught:
            run_scenario(RUNS["attack"].varied(attack="own_attack:Labels"), engine="ray", num_workers=1)
        with collecting_warnings() as warnings:
            run_scenario(RUNS["attack"].varied(attack="own_attack:Warns"), engine="ray", num_workers=1)
    assert "own_attack.py" in caught.value.details
    assert ["few labels" in warning for warning in warnings] == [True]


def test_a_fault_that_the_scenario_asks_for_fails_no_run_and_is_marked():
    overflowing = RUNS["attack"].varied(attack={"name": "scaling", "factor": 1e300}, strategy="fed-avg")
    assert run_cells([overflowing], OUT)[overflowing.key][-1]["rejected"]
    assert read_study(OUT).sections[0].marks


@pytest.mark.parametrize("name", ["krum", "multi-krum", "bulyan", "fed-trimmed-avg", "norm-threshold", "robust-compressed"])
def test_every_rule_is_told_of_the_attackers_by_trim(name):
    for nodes, attackers in ((7, 1), (49, 1), (47, 11)):
        told = Scenario.parse({"nodes": nodes, "byzantine": attackers, "strategy": {"name": name, "trim": "byzantine"}})
        strategy = make_strategy(told)
        rule = getattr(strategy, "strategy", strategy)
        counts = [getattr(rule, "trim", 0), getattr(rule, "num_malicious_nodes", 0), int(getattr(rule, "beta", 0) * nodes)]
        assert max(counts) == attackers and too_small_a_trim(told) is None
        assert name != "multi-krum" or rule.num_nodes_to_select == nodes - attackers
    assert too_small_a_trim(told.varied(strategy={"name": name, "trim": 1}))


def test_a_rule_without_such_a_number_takes_only_the_runs_own():
    make_strategy(Scenario.parse({"strategy": {"name": "fed-median", "trim": "byzantine"}}))
    for strategy in ({"name": "fed-median", "trim": 2}, {"name": "krum", "trim": 2, "num_malicious_nodes": 1}):
        with pytest.raises(ConfigurationError, match="trim"):
            make_strategy(Scenario.parse({"strategy": strategy}))


def test_the_baselines_of_our_examples_know_of_the_attackers():
    suites = [Suite.from_toml(file) for file in EXAMPLES.glob("*.toml") if "strategies" in file.read_text()]
    cells = [cell for suite in suites for cell in suite.model_copy(update={"seeds": [0]}).cells()]
    untold = {cell.scenario.strategy.name for cell in cells if too_small_a_trim(cell.scenario)}
    assert cells and untold <= {"norm-threshold", "robust-compressed"}  # our own, to show what their trim does


@pytest.mark.slow
def test_the_example_leads_to_a_table_and_a_chart(tmp_path, monkeypatch, capsys):
    main = caller(shutil.copytree(EXAMPLES / "study", tmp_path / "study"), monkeypatch, capsys)
    small = ("rounds=2", "seed=0", "byzantine=2", "problem.alpha=[1.0, 10.0]", "strategies.3.trim=0")
    compared = main("compare", "study.toml", "--out", "out", "--jobs", "1", *(f"--set={change}" for change in small))
    assert compared.returncode == 0 and compared.stdout.count(f"\n{MARK.strip()} MultiKrum") == 2
    assert main("report", "out", "--csv", "tables").returncode == 0
    runs = list(csv.DictReader(Path("tables/runs.csv").read_text().splitlines()))
    accuracy = {(run["strategy"], run["problem.alpha"]): float(run["accuracy"]) for run in runs}
    assert len(accuracy) == 8 and accuracy["ours", "10.0"] > accuracy["FedAvg", "10.0"] + 0.2
    assert Path("tables/study-accuracy-by-problem.alpha.csv").read_text(encoding="utf-8").count(MARK) == 2
    assert 'data-name="s1-accuracy-by-problem.alpha' in Path("out/report.html").read_text(encoding="utf-8")
