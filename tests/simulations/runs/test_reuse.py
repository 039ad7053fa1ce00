"""A recorded run with the user's code or data is reused only if its first round gives the same result again."""

import importlib
import sys
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ArrayRecord

from flwr_robustcomp.observers.records.curves import read_cells, read_curves
from flwr_robustcomp.simulations import Scenario
from flwr_robustcomp.simulations.apps.run import resolve
from flwr_robustcomp.simulations.engines.ray_session import ray_session
from flwr_robustcomp.simulations.records import inputs as packages
from flwr_robustcomp.simulations.records.digests import UNCHECKED
from flwr_robustcomp.simulations.records.first_round import FirstRound, Probe, difference
from flwr_robustcomp.simulations.runs import run as attempt
from flwr_robustcomp.simulations.runs.sweep import Reuse, SweepError, run_cells
from tests.simulations.trial.tiny_app import write_app
from tests.support.command_line import caller

OUT = Path("out")
RULE = """
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
import numpy as np
from flwr_robustcomp.simulations.problems import PROBLEMS
from flwr_robustcomp.strategies import CompressedStrategy, Outcome

def unnamed():
    with ThreadPoolExecutor(1) as pool:
        return float(pool.submit(Path("shard-%d.txt" % 0).read_text).result())

class Rule(CompressedStrategy):
    def scale(self, number):
        return unnamed()

    def aggregate(self, round_, state):
        return Outcome(self.scale(round_.number) * round_.rows().mean(0), [1 / len(round_)] * len(round_))

class Unseeded(Rule):
    def scale(self, number):
        return np.random.default_rng().uniform(0.1, 1)

class Interrupted(Rule):
    def scale(self, number):
        if Path("inter" + "rupt").exists():
            raise KeyboardInterrupt
        return unnamed()

class Late(Rule):
    def scale(self, number):
        return float(Path("late.txt").read_text()) if number > 1 else 0.5

class Logging(Rule):
    def scale(self, number):
        with open("notes.txt", "a") as notes:
            notes.write("a round")
        return 0.5

class Observed(Rule):
    def __init__(self, **options):
        super().__init__(**options | {"on_round": lambda report: Path("obser" + "ved").touch()})

def problem(nodes: int, seed: int):
    return PROBLEMS["least-squares"](nodes=nodes, seed=seed, samples=30, dimension=round(10 * unnamed()))
"""
BASE = {"nodes": 3, "rounds": 3, "problem": {"name": "least-squares", "samples": 30, "dimension": 4}}
PLAIN = Scenario.parse(BASE)
OWN = PLAIN.varied(strategy="reused_rule:Rule")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("reused_rule.py").write_text(RULE)
    write("0.5")
    importlib.invalidate_caches()
    yield
    sys.modules.pop("reused_rule", None)


@pytest.fixture
def started(monkeypatch):
    """The scenario and the rounds of each simulation in this process."""
    runs, run_scenario = [], attempt.run_scenario

    def counted(scenario, observe, probe):
        runs.append((scenario, rounds := []))
        return run_scenario(scenario, observe=lambda record: rounds.append(record["round"]) or observe(record), probe=probe)

    monkeypatch.setattr(attempt, "run_scenario", counted)
    return runs


def write(scale):
    Path("shard-0.txt").write_text(scale)


def ran(*scenarios, **options):
    """Sweep, and return the scenarios that were not reused."""
    finished = []
    run_cells(scenarios, OUT, finished=lambda scenario, record: finished.append(scenario), **options)
    return finished


def files():
    return {path: path.read_bytes() for path in OUT.rglob("*") if path.is_file()}


@pytest.mark.parametrize("own", [OWN, PLAIN.varied(problem="reused_rule:problem")], ids=["rule", "cached problem"])
def test_a_run_starts_again_after_an_edit_that_no_digest_shows(own, caplog):
    ran(PLAIN, own)
    write("0.7")
    assert ran(PLAIN, own) == [own]
    assert "1 of 1" in caplog.text
    assert read_curves(OUT) == run_cells([PLAIN, own], Path("fresh"))


def test_the_check_is_the_first_round_of_the_same_scenario_and_only_for_the_users_runs(started):
    private = {"name": "local", "epsilon": 50.0, "clipping_norm": 1.0}  # whose noise depends on the number of rounds
    own = OWN.varied(nodes=6, sampled=4, byzantine=1, privacy=private)
    ran(PLAIN, own)
    started.clear()
    assert ran(PLAIN, own) == []
    assert started == [(own, [0, 1])]


def test_the_check_writes_nothing_and_calls_no_observer():
    own = PLAIN.varied(strategy="reused_rule:Observed")
    ran(own)
    Path("observed").unlink()
    before = files()
    assert ran(own, observe=lambda key, record: pytest.fail("the check was observed")) == []
    assert files() == before and not Path("observed").exists()


def test_an_interrupted_check_loses_nothing():
    own = PLAIN.varied(strategy="reused_rule:Interrupted")
    ran(own)
    before = files()
    Path("interrupt").touch()
    with pytest.raises(KeyboardInterrupt):
        ran(own)
    assert files() == before


def test_a_run_that_was_set_aside_comes_back_only_with_its_data():
    before = run_cells([OWN], OUT)
    write("half")
    for _ in range(2):
        with pytest.raises(SweepError, match="half"):
            ran(OWN)
    write("0.5")
    assert ran(OWN) == [] and read_curves(OUT) == before
    write("half")
    with pytest.raises(SweepError):
        ran(OWN)
    write("0.7")
    assert ran(OWN) == [OWN]


def test_code_that_is_not_reproducible_runs_again():
    runs = [PLAIN.varied(strategy="reused_rule:Unseeded", seed=seed) for seed in range(2)]
    ran(*runs)
    assert ran(*runs) == runs


def test_sweeps_of_one_command_check_and_run_a_scenario_once(started):
    unseeded = PLAIN.varied(strategy="reused_rule:Unseeded")
    ran(OWN, unseeded)
    reuse = Reuse()
    ran(OWN, unseeded, reuse=reuse)
    started.clear()
    assert ran(OWN, unseeded, reuse=reuse) == [] == started


def test_a_named_file_counts_though_only_later_rounds_read_it():
    own = PLAIN.varied(strategy="reused_rule:Late")
    for scale in ("0.5", "0.7"):
        Path("late.txt").write_text(scale)
        assert ran(own) == [own]


def test_a_named_file_that_another_run_writes_is_no_input():
    logging = PLAIN.varied(strategy="reused_rule:Logging")
    for expected in ([logging, OWN], [], []):
        assert ran(logging, OWN) == expected


def test_a_run_that_was_not_asked_for_is_marked_until_it_is_checked():
    def marked():
        return {key for key, line in {line.cell: line for line in read_cells(OUT)}.items() if UNCHECKED in line.warnings}

    unaffected = PLAIN.varied(strategy="reused_rule:Logging")
    ran(PLAIN, OWN, unaffected)
    write("0.7")
    ran(OWN)
    assert marked() == {unaffected.key}
    assert ran(unaffected) == [] and not marked()


def test_a_run_starts_again_after_an_edit_of_a_rule_of_this_package(monkeypatch):
    def install(folder, rule, report):
        for name, text in {"filters/rule.py": rule, "simulations/report/page.py": report}.items():
            Path(folder, name).parent.mkdir(parents=True)
            Path(folder, name).write_bytes(text)
        monkeypatch.setattr(packages, "_ROOT", Path(folder).resolve())

    install("first", b"a = 1\n", b"")
    ran(PLAIN)
    install("same-rules", b"a = 1\r\n", b"b = 1")
    assert ran(PLAIN) == []
    install("other-rules", b"a = 2\n", b"")
    assert [ran(PLAIN), ran(PLAIN)] == [[PLAIN], []]
    monkeypatch.setattr(packages, "_version_of", lambda name: "99.0")
    assert ran(PLAIN) == [PLAIN]


def test_a_run_starts_again_after_an_upgrade_of_a_library_that_its_code_imports(monkeypatch):
    Path("reused_rule.py").write_text(f"import rich\n{RULE}")
    ran(PLAIN, OWN)
    installed = packages._version_of
    monkeypatch.setattr(packages, "_version_of", lambda name: "99.0" if name == "rich" else installed(name))
    assert ran(PLAIN, OWN) == [OWN]


def first_round(step, beside=(), **figures):
    """Return a first round whose model also has the constants ``beside``, in the same array and rounded anew."""
    probe, model = Probe(), np.random.default_rng(0).normal(size=5000).astype(np.float32)
    constants = np.array(beside, np.float32)
    probe.add(0, ArrayRecord([np.concatenate([model, constants])]))
    with np.errstate(over="ignore"):
        probe.add(1, ArrayRecord([np.concatenate([model + step.astype(np.float32), np.nextafter(constants, 2 * constants)])]))
    return FirstRound([{"round": 0}, {"round": 1, "cost": 2.0, "loss": 0.5, "fit_time": 1.0} | figures], probe.fingerprint)


def test_rounding_and_times_are_no_difference_but_a_small_change_of_the_step_is():
    step, other = 0.01 * np.random.default_rng(1).normal(size=(2, 5000))
    recorded = first_round(step)
    assert difference(recorded, first_round(step + 1e-6 * other, loss=0.5000001, fit_time=9.0), "cost") is None
    assert difference(recorded, first_round(step + 1e-2 * other), "cost") == "model"
    assert difference(recorded, first_round(step, loss=0.501), "cost") == "loss"
    assert difference(recorded, first_round(step, cost=None), "cost") == "cost"
    assert difference(first_round(step, loss=None), first_round(step, loss=float("inf")), "cost") is None


@pytest.mark.parametrize("constant", [-np.inf, np.nan, np.finfo("f4").min, -1e20, -1e9, -1e4, 1e12])
def test_no_mask_or_large_statistic_hides_a_change_of_the_step(constant):
    step, other = 0.01 * np.random.default_rng(1).normal(size=(2, 5000))
    recorded, rounded, changed = (first_round(step + share * other, [constant] * 10_000) for share in (0, 1e-6, 1e-2))
    assert [difference(recorded, repeated, "cost") for repeated in (rounded, changed)] == [None, "model"]


def app_with_outside_data(tmp_path, *, old=False):
    """Return an app whose training depends on a file outside it, and whose metric does not show that."""
    read = f"optimum = float(open({str(tmp_path / 'shard-0.txt')!r}).read()) * TARGET"
    return write_app(tmp_path, {"optimum = TARGET": read, "return LOSSES[node]": "return 1.0"}, old=old)


@pytest.mark.slow
@pytest.mark.parametrize(("old", "rounds"), [(False, 3), (False, 1), (True, 3)])
def test_an_app_is_checked_by_its_model(tmp_path, old, rounds):
    app = {"path": str(app_with_outside_data(tmp_path, old=old)), "run_config": {"rounds": rounds}}
    scenario = Scenario.parse(resolve({"app": app, "nodes": 3, "strategy": "app"}))
    assert [ran(scenario), ran(scenario)] == [[scenario], []]
    write("0.7")
    assert ran(scenario) == [scenario]


@pytest.mark.slow
def test_a_trial_checks_each_run_once(tmp_path, monkeypatch, capsys, started):
    def trial():
        started.clear()
        result = caller(tmp_path, monkeypatch, capsys)("trial", folder, "--nodes=5", "--seeds=2", "--jobs=1", "--out=out")
        assert result.returncode == 0, result.stderr
        assert len({scenario.key for scenario, _ in started}) == len(first or started)
        return result.stdout, sorted(len(rounds) for _, rounds in started)

    monkeypatch.setattr("flwr_robustcomp.simulations.trial.plan._ATTACKS", [{"name": "scaling", "factor": -4.0}])
    monkeypatch.setattr("flwr_robustcomp.simulations.report.page.STILLS", 0)
    read = f"TARGET = float(open({str(tmp_path / 'shard-0.txt')!r}).read()) * "
    folder, first = write_app(tmp_path, {"TARGET = ": read}), []
    _, first = trial()
    text, lengths = trial()
    assert lengths == [2] * len(first) and f"{len(first)} of {len(first)}" in text
    write("1.0")  # which scales every step, and so leaves the choice of finalists
    assert trial()[1] == [2] * len(first) + first


@pytest.mark.slow
def test_the_check_runs_on_ray(started):
    runs = [OWN, PLAIN.varied(problem="reused_rule:problem")]
    with ray_session(None, num_cpus=1):
        ran(*runs, jobs=2)
        assert ran(*runs, jobs=2) == []
        write("0.7")
        assert len(ran(*runs, jobs=2)) == 2
    assert not started
    assert ran(*runs) == []


@pytest.mark.slow
def test_compare_says_how_many_runs_it_reused(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("flwr_robustcomp.simulations.report.report_for_paper", lambda folder: folder)
    main = caller(tmp_path, monkeypatch, capsys)
    base = 'base = { nodes = 3, rounds = 2, problem = { name = "least-squares", samples = 30, dimension = 4 } }'
    Path("s.toml").write_text(f'title = "T"\nstrategies = ["fed-avg", "reused_rule:Rule"]\nbyzantine = [0]\n{base}')

    def reused():
        text = " ".join(main("compare", "s.toml", "--jobs=1", "--out=out", "--set=seed=0").stdout.split())
        return [count for count in (1, 2) if f"{count} of 2" in text and "--out" in text]

    assert [reused(), reused()] == [[], [2]]
    write("0.7")
    assert reused() == [1]
