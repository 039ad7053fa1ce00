"""One partition of an unchanged app as the server's root."""

import numpy as np
import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations.apps.training import AppRoot
from flwr_robustcomp.simulations.attacks import Search
from flwr_robustcomp.simulations.trial.plan import plan
from tests.simulations.trial.tiny_app import losses, run, write_app

ROOTED = {"strategy": {"name": "robust-compressed", "root_partition": 2}, "compressor": "arraywise", "downlink": "auto"}
UNTIDY = {
    'print("training")': 'with open("log", "a") as log: log.write("x")',
    "1 + mu +": '1 + mu + np.random.rand() + os.path.getsize("log") / 50 +',
    "    arrays = ": '    mu = context.state.setdefault("s", MetricRecord({"n": 0}))["n"]\n'
    '    context.state["s"]["n"] += 1\n    arrays = ',
}
both_apis = pytest.mark.parametrize("old", [False, True], ids=["messages", "old"])


@pytest.fixture
def calls(monkeypatch):
    """The model and the result of each call of the root."""
    noted, train = [], AppRoot.train

    def noting(self, number, arrays):
        noted.append((arrays, train(self, number, arrays)))
        return noted[-1][1]

    monkeypatch.setattr(AppRoot, "train", noting)
    return noted


@pytest.mark.slow
@pytest.mark.parametrize(("old", "reply"), [(False, "weights"), (True, "weights"), (False, "update")])
def test_the_root_trains_on_its_partition_with_the_rounds_config_even_if_not_sampled(tmp_path, calls, old, reply):
    changes = {"FedAvg(": f"FedProx(proximal_mu=2.0, fraction_{'fit' if old else 'train'}=0.4,", " + STEPS[node]": ""}
    changes |= {"[weights[0] + (": "[-("} if reply == "update" else {}
    app = {"path": str(write_app(tmp_path, changes, old=old)), "run_config": {"robustcomp.reply": reply}}
    records = run(None, app=app, nodes=10, **ROOTED)
    optimum = np.arange(512) % 7 - 2.5 + 0.3 * np.random.default_rng(2).normal(size=512)
    assert len(calls) == 2 * 3 and losses(records)[-1] < losses(records)[0] / 2
    assert not all("2" in record["node_weights"] for record in records[1:])
    for call in calls:
        (model,), (result,) = (arrays.to_numpy_ndarrays() for arrays in call)
        assert (result if reply == "update" else model - result) == pytest.approx((model - optimum) / 3)


@pytest.mark.slow
@both_apis
def test_the_nodes_and_the_meters_do_not_notice_the_root(tmp_path, calls, monkeypatch, old):
    folder = write_app(tmp_path, UNTIDY, old=old)
    trained = run(folder, **ROOTED)
    monkeypatch.setattr(AppRoot, "train", lambda *args: calls.pop(0)[1])
    replayed = run(folder, **ROOTED)
    assert losses(replayed) == pytest.approx(losses(trained), rel=1e-12)
    assert [record.get("bytes") for record in replayed] == [record.get("bytes") for record in trained]


@pytest.mark.slow
@both_apis
def test_the_root_does_not_notice_the_attackers_calls(tmp_path, calls, monkeypatch, old):
    def attacked(tries):
        def craft(self, seen, state):
            assert all(seen.oracle.after(factor * seen.own) for factor in tries)
            return -seen.own, state

        monkeypatch.setattr(Search, "craft", craft)
        run(write_app(tmp_path, UNTIDY, old=old), byzantine=1, attack={"name": "search", "partitions": [0]}, **ROOTED)
        return calls[-1][1].to_numpy_ndarrays()[0]

    assert attacked([2, -2]) == pytest.approx(attacked([]), rel=1e-12)
    assert len(calls) == 2 * (3 * 3 + 3)


def test_a_root_that_fails_is_not_passed_off_as_a_result(tmp_path):
    folder = write_app(tmp_path, {'print("training")': "assert node not in STEPS or LOSSES"})
    with pytest.raises(ConfigurationError, match=r"root in round 1 at tiny.task\.py"):
        run(folder, **ROOTED)


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{}, {"FedAvg(": "FedAvg(fraction_train=0.6"}], ids=["all", "sampled"])
def test_all_recipes_meet_the_same_attackers_and_the_root_is_none_of_them(tmp_path, changes):
    app, reused = {"path": str(write_app(tmp_path, changes))}, 0
    usual = {cell.scenario.key for cell in plan(app, 5, 3).suite.cells()}
    for partition in range(5):
        trial = plan(app, 5, 3, root_partition=partition)
        scenarios = [cell.scenario for suite in (trial.suite, trial.repeats({"root"}, "scaling")) for cell in suite.cells()]
        drawn = {(scenario.seed, *scenario.byzantine_partitions) for scenario in scenarios if scenario.byzantine}
        assert len(drawn) == 3 and all(attacker != partition for _, attacker in drawn)
        reused += usual < {scenario.key for scenario in scenarios}
    assert reused == 4


def test_no_diff_claims_the_root(tmp_path, monkeypatch):
    monkeypatch.setattr("flwr_robustcomp.simulations.trial.plan._import_seconds", lambda: 0.0)
    diffs = plan({"path": str(write_app(tmp_path))}, 5, 1, root_partition=0).notes(None).diffs
    assert "default" in diffs and "root" not in diffs


def test_bad_partitions_are_refused(tmp_path):
    folder = write_app(tmp_path)
    private = write_app(tmp_path / "dp", {"FedAvg()": "DifferentialPrivacyServerSideFixedClipping(FedAvg(), 0.1, 1.0, 5)"})
    for path, partition in ((folder, -1), (folder, 5), (private, 0)):
        with pytest.raises(ConfigurationError, match="root-partition must be"):
            plan({"path": str(path)}, 5, 1, root_partition=partition)
    attack = {"name": "sign-flip", "partitions": [0]}
    for change in (*({"root_partition": value} for value in (0, 5, True, [1])), {"name": "fed-median"}):
        with pytest.raises(ConfigurationError, match="root_partition must be"):
            run(folder, strategy=ROOTED["strategy"] | change, byzantine=1, attack=attack)
