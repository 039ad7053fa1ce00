"""With a root, clean examples set the nodes' weights, against a majority too, and beside every other feature."""

import numpy as np
import pytest
import torch
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAdam, FedAvg, FedAvgM

from flwr_robustcomp import (
    ConfigurationError,
    Identity,
    RobustCompressed,
    TrustedRoot,
    configured_strategy,
)
from flwr_robustcomp.defence.default import WITNESS
from flwr_robustcomp.simulations import Scenario, run_scenario
from tests.support import rooted
from tests.support.effort import effort
from tests.support.rooted import (
    START,
    error,
    fit,
    play,
    root,
    run,
    steady,
    uphill,
    warnings_of,
    weights,
)
from tests.support.rounds import answer, ask


class Overriding(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


SETUPS = {
    "default": dict,
    "subclass": lambda: {"inner": Overriding(fraction_evaluate=0.0)},
    "FedAvgM": lambda: {"inner": FedAvgM(fraction_evaluate=0.0, server_momentum=0.2)},
    "FedAdam": lambda: {"inner": FedAdam(fraction_evaluate=0.0, eta=0.3, beta_1=0.0)},
    "step": lambda: {"table": {"step.name": "momentum", "step.beta": 0.2}},
    "equal": lambda: {"table": {"strategy.weighting": "equal"}},
    "alone": dict,
    "roster": lambda: {"roster": {f"partition-{node}": {"examples": 900 - 100 * node} for node in range(5)}},
    "top-k": lambda: {"table": {"compressor.name": "top-k", "compressor.ratio": 0.4}},
    **{name: lambda name=name: {"table": {"compressor": name}} for name in ("l1-sign", "qsgd", "drive")},
}


@pytest.mark.slow
@pytest.mark.parametrize("setup", SETUPS)
def test_two_honest_nodes_outweigh_three(setup):
    model, strategy = run(3, **{"filters": WITNESS} if setup == "alone" else SETUPS[setup]())
    assert error(model) < 0.3
    assert sum(weights(strategy)[:3]) < 0.15 and sum(weights(strategy)) == pytest.approx(1)
    assert {strategy.reports[-1].filtered[node].filter for node in strategy.reports[-1].trimmed} == {WITNESS}


@pytest.mark.slow
def test_a_trusted_node_keeps_its_weight():
    assert weights(run(2, claim=100, roster={"partition-0": {"trusted": True}})[1])[:2] == pytest.approx([0.25, 0])


@pytest.mark.slow
@pytest.mark.parametrize("attackers", [1, 3])
def test_helpful_attackers_reach_neither_frozen_arrays_nor_buffers(attackers):
    def attack(model, *seed):
        buffers = {"bn.running_mean": np.full(3, -1e6), "bn.running_var": np.full(3, 1e6), "bn.num_batches_tracked": 10**9}
        return fit(model, seed[0], 99) | buffers | {"frozen": model["frozen"] + 0.01}

    model, clean = run(attackers, attack, rounds=4)[0], run(rounds=4)[0]
    for name in START.keys() - {"w"}:
        assert np.array_equal(model[name], clean[name]), name


def test_a_poor_roots_buffers_stay_in_the_honest_range():
    model, _ = run(rounds=2, root=lambda *arguments: root(*arguments) | {"bn.running_mean": np.full(3, 50.0)})
    assert model["bn.running_mean"] == pytest.approx([1.5] * 3)


def test_no_majority_is_offered_padding_that_bypasses_the_stages():
    assert [rooted.run(rounds=1, root=given)[1].receiver.expected.reads_padding for given in (None, root)] == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(8, 1000)))
def test_the_step_is_bounded_against_a_minority_and_against_a_majority(seed):
    rng, majority = np.random.default_rng(seed), seed % 2
    m, direction = int(rng.integers(4, 13)), np.full(100, 0.1)
    attackers, root_norm = 2 * m // 3 if majority else (m - 1) // 3, 10 ** rng.uniform(-2, 3)
    strategy = steady(root_norm * direction)
    for round_ in range(1, 6):
        rows = (direction + 0.1 * rng.normal(size=(m, 100))) * rng.uniform(0.5, 1, (m, 1))
        rows[:attackers] = direction * rng.choice([0, 1e-9, -1e3, 10, 1e6, 1e6, 1e6, 1e30])  # the root's way counts the most
        report = play(strategy, rows, [rng.choice([1, 10**9, 10**9])] * attackers + [100] * (m - attackers), round_)
        reference = max(np.linalg.norm(rows[attackers:], axis=1).max(), root_norm * majority)
        assert report.step <= strategy.norm_bound(m) * reference * (1 + 1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(8, 500)))
def test_updates_that_do_not_help_move_the_model_by_at_most_three_usual_norms(seed):
    rng, majority = np.random.default_rng(seed), seed % 2
    m, direction = int(rng.integers(4, 13)), np.eye(100)[0]
    attackers, root_norm = 2 * m // 3 if majority else (m - 1) // 3, 10 ** rng.uniform(-1, 1)
    strategy = steady(root_norm * direction)
    for round_ in range(1, 4):
        rows = np.eye(100)[1 : m + 1] * rng.uniform(0.5, 1, (m, 1))  # nothing speaks against the attackers either
        rows[:attackers] = np.eye(100)[-1] * rng.choice([10, 1e6])
        report = play(strategy, rows, [10**9] * attackers + [100] * (m - attackers), round_)
        assert report.step <= 3 * max(1.0, root_norm * majority) * (1 + 1e-5)


@pytest.mark.slow
def test_a_mended_node_wins_its_weight_back():
    def mended(model, server_round, node):
        return (uphill if server_round < 4 else fit)(model, server_round, node)

    shares = [report.weights[min(report.weights)] for report in run(1, mended, rounds=40, claim=100)[1].reports]
    assert shares[3] == 0 and max(shares[4:]) > 0.15


def test_a_root_may_return_a_list():
    assert weights(run(3, rounds=3, root=lambda *given: [*root(*given).values()])[1])[:3] == [0, 0, 0]


def test_settings_that_do_not_fit_the_root_are_named(caplog):
    with pytest.raises(ConfigurationError, match=r"rule must be.*root"):
        configured_strategy(FedAvg(), {"robustcomp.strategy.rule": "median"}, root=root)
    for given in (root, TrustedRoot(root, reply="update"), None):
        configured_strategy(FedAvg(), {"robustcomp.reply": "update"}, root=given)
    assert len(warnings_of(caplog)) == 1


@pytest.mark.slow
def test_a_resumed_run_goes_on_alike(tmp_path):
    def reformed(model, server_round, node):
        return (uphill if server_round < 3 else fit)(model, server_round, node)

    run(3, reformed, rounds=2, folder=tmp_path)
    assert np.array_equal(run(3, reformed, rounds=4, folder=tmp_path)[0]["w"], run(3, reformed, rounds=4)[0]["w"])


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{"sampled": 6}, {"asynchronous": True, "node_seconds": [1] * 7 + [4] * 3}], ids=str)
def test_sampled_and_late_nodes_are_judged_too(fields):
    problem = {"name": "least-squares", "samples": 1000, "dimension": 20}
    strategy, attack = (
        {"name": "robust-compressed", "step_size": 0.2},
        {"name": "scaling", "factor": -1.5},
    )
    base = {"nodes": 10, "byzantine": 5, "rounds": 30, "compressor": "identity", "root_samples": 100}
    records = run_scenario(Scenario.parse(base | fields | {"problem": problem, "strategy": strategy, "attack": attack}))
    assert records[-1]["error"] < 0.1 * records[0]["error"]


def test_differential_privacy_refuses_a_root():
    private = DifferentialPrivacyServerSideFixedClipping(FedAvg(), 1.0, 1.0, 5)
    with pytest.raises(ConfigurationError, match=r"root must be.*privacy"):
        configured_strategy(private, {"robustcomp.strategy.filters": WITNESS}, root=root)


@pytest.mark.parametrize(("filters", "given"), [("", None), ("fl-trust+", root), ("overreach+", root)])
def test_a_chain_that_cannot_work_is_refused(filters, given):
    with pytest.raises(ConfigurationError, match=WITNESS):
        RobustCompressed(compressor=Identity(), filters=filters + WITNESS, root=given)


def test_a_loss_that_goes_unused_is_warned_of(caplog):
    run(rounds=2, root=TrustedRoot(root, lambda *_: 0.0))
    assert len(warnings_of(caplog)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(6, 300)))
def test_extreme_updates_raise_nothing_and_leave_a_state_that_loads(seed):
    rng, model = np.random.default_rng(seed), {"w": torch.zeros(8, dtype=torch.float64)}
    strategy, m = steady(np.ones(8)), int(rng.integers(1, 7))
    for round_ in range(1, 7):
        rows = rng.normal(size=(m, 8)) * rng.choice([0, 1e-320, 1e-150, 1, 1e140, 1e150], (m, 1))
        metrics = [{"num-examples": float(claim)} for claim in rng.choice([1e-300, 1, 1e300], m)]
        pairs = zip(ask(strategy, m, model, round_), map(torch.from_numpy, rows), metrics, strict=True)
        strategy.aggregate_train(round_, [answer(sent, x, Identity(), metrics=told, model=model) for sent, x, told in pairs])
        assert np.isfinite([*strategy.reports[-1].weights.values()]).all()
    strategy.restore(strategy.state())
