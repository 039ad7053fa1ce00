"""`robustcomp trial`, and apps in `robustcomp compare`."""

import pytest

from flwr_robustcomp.observers.records.curves import read_curves
from flwr_robustcomp.simulations.trial.plan import plan
from tests.simulations.trial.tiny_app import write_app
from tests.support.command_line import caller


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


@pytest.fixture
def one_attack(monkeypatch):
    monkeypatch.setattr("flwr_robustcomp.simulations.trial.plan._ATTACKS", [{"name": "scaling", "factor": -4.0}])


@pytest.mark.slow
def test_a_trial_from_inside_the_app_leaves_it_untouched(tmp_path, monkeypatch, capsys):
    folder, out = write_app(tmp_path), tmp_path / "tiny-trial"
    monkeypatch.setattr("flwr_robustcomp.simulations.report.page.STILLS", 0)  # drawing them is the report's to test
    before = contents(folder)
    result = caller(folder, monkeypatch, capsys)(
        "trial", ".", "--nodes", "5", "--seeds", "2", "--jobs", "1", "--run-config", "rounds=2"
    )
    assert result.returncode == 0, result.stderr
    assert contents(folder) == before
    assert [len(curve) for curve in read_curves(out).values()] == [3] * (
        2 * 4 + 2 * 2
    )  # the default holds, and only it repeats
    assert "±" in result.stdout
    assert any(diff.read_text(encoding="utf-8") in result.stdout for diff in out.glob("*.diff"))
    assert "training\n" not in result.stdout
    assert "configured_strategy" in (out / "report.html").read_text("utf-8")


@pytest.mark.slow
@pytest.mark.usefixtures("one_attack")
def test_a_recipe_that_fails_costs_no_other_its_verdict(tmp_path, monkeypatch, capsys):
    folder = write_app(
        tmp_path, {"    node, mu =": '    assert context.run_config.get("robustcomp.compressor") != "l1-sign"\n    node, mu ='}
    )
    monkeypatch.setattr("flwr_robustcomp.simulations.report.page.STILLS", 0)
    result = caller(tmp_path, monkeypatch, capsys)("trial", str(folder), "--nodes", "5", "--seeds", "1", "--jobs", "1", "--all")
    assert result.returncode and "AssertionError" in result.stderr
    assert "uncompressed" in result.stdout and result.stdout.count("norm-threshold") == 1  # as left out


@pytest.mark.slow
@pytest.mark.parametrize(("columns", "setting"), [(1, '"auto"'), (1024, None)])
@pytest.mark.usefixtures("one_attack")
def test_a_trial_finds_the_fewest_bits_that_keep_the_quality(columns, setting, tmp_path, monkeypatch, capsys):
    wide = {  # the loss depends on some of the columns
        'np.loadtxt("data/target.txt")': "np.random.default_rng(99).normal(size=(128, 1024)).astype('f')",
        "(optimum - weights[0]) /": f"(optimum - weights[0]).astype('f') * (np.arange(1024) < {columns}) /",
        "np.mean((weights[0] - TARGET) ** 2)": f"1 + np.mean((weights[0] - TARGET)[:, :{columns}] ** 2)",
        "0 * task.TARGET": "task.TARGET[::-1] / 2",
    }
    monkeypatch.setattr("flwr_robustcomp.simulations.report.page.STILLS", 0)
    options = ("--nodes", "5", "--seeds", "2", "--jobs", "1", "--out", "out")
    result = caller(tmp_path, monkeypatch, capsys)("trial", str(write_app(tmp_path, wide)), *options)
    assert result.returncode == 0, result.stderr
    assert len([*tmp_path.glob("out/*-bits.diff")]) == 2
    assert [line[1:] for line in result.stdout.splitlines() if "robustcomp.bits" in line] == (
        [f"robustcomp.bits = {setting}"] if setting else []
    )


def test_an_attacker_is_among_the_nodes_that_the_strategy_chooses(tmp_path):
    odd = "lambda *args: [m for m in FedAvg.configure_train(*args) if m.metadata.dst_node_id % 2]"
    picky = f"type('Picky', (FedAvg,), {{'configure_train': {odd}}})()"
    trial = plan({"path": str(write_app(tmp_path, {"FedAvg()": picky}))}, nodes=7, seeds=1)
    attacked = [cell.scenario for cell in trial.suite.cells() if cell.scenario.byzantine]
    assert all(scenario.byzantine_partitions & {1, 3, 5} for scenario in attacked)


@pytest.mark.slow
def test_a_suite_resumes_until_its_app_changes(tmp_path, monkeypatch, capsys):
    folder, main = write_app(tmp_path), caller(tmp_path, monkeypatch, capsys)

    def recorded_runs(strategies):
        (folder / "suite.toml").write_text(f'title = "T"\nstrategies = {strategies}\nbase.app = "."')
        assert main("compare", "tiny/suite.toml", "--out", "tiny/out", "--jobs", "1").returncode == 0
        return len((folder / "out/costs.jsonl").read_text(encoding="utf-8").splitlines())

    assert recorded_runs(["app"]) == 1
    assert recorded_runs(["app", "fed-median"]) == 2
    write_app(tmp_path, {"0.3": "0.4"})
    assert recorded_runs(["app"]) == 3


@pytest.mark.slow
@pytest.mark.usefixtures("one_attack")
def test_a_root_that_never_works_fails_the_trial(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("flwr_robustcomp.simulations.report.page.STILLS", 0)
    monkeypatch.setattr("flwr_robustcomp.simulations.apps.training.AppRoot.train", lambda self, number, arrays: arrays)
    options = ("--nodes", "5", "--seeds", "1", "--jobs", "1", "--run-config", "rounds=2", "--root-partition", "0")
    result = caller(tmp_path, monkeypatch, capsys)("trial", str(write_app(tmp_path)), *options)
    assert result.returncode and "unchanged" in result.stderr and "root failed" in result.stdout


def test_an_app_that_keeps_its_best_model_is_refused(tmp_path, monkeypatch, capsys):
    manifest = write_app(tmp_path) / "pyproject.toml"
    table = "[tool.flwr.app.config]\n"
    manifest.write_text(manifest.read_text(encoding="utf-8").replace(table, f"{table}robustcomp.policy.keep_best = 'loss'\n"))
    result = caller(tmp_path, monkeypatch, capsys)("trial", str(manifest.parent), "--nodes", "5")
    assert result.returncode and "keep_best" in result.stderr
