"""With a root, clean examples set the nodes' weights, against a majority too, and beside every other feature."""

import logging
import pickle

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAdam, FedAvg, FedAvgM

from flwr_robustcomp import (
    Checkpointed,
    ConfigurationError,
    Identity,
    RobustCompressed,
    TrustedRoot,
    configured_mod,
    configured_strategy,
)
from flwr_robustcomp.simulations import InProcessGrid, Scenario, run_scenario
from flwr_robustcomp.strategies.defence.recorded_chain import CHAIN_OF_0_5
from flwr_robustcomp.strategies.root.reputation import Evidence, Reputation
from tests.strategies.rounds import answer, ask
from tests.support.effort import effort

SHAPE = (8, 40)
TARGET = np.random.default_rng(0).normal(size=SHAPE)
START = {
    "w": np.zeros(SHAPE),
    "frozen": np.linspace(-1, 1, 5),
    "bn.running_mean": np.zeros(3),
    "bn.running_var": np.ones(3),
    "bn.num_batches_tracked": np.array(0),
}


def record(model):
    return ArrayRecord({name: Array(np.asarray(array)) for name, array in model.items()})


def values(arrays):
    return {name: array.numpy() for name, array in arrays.items()}


def fit(model, *seed, rate=0.3):
    noise = np.random.default_rng(seed).normal(size=SHAPE)
    statistics = {name: (model[name] + 2) / 2 for name in ("bn.running_mean", "bn.running_var")}
    counter = {"bn.num_batches_tracked": model["bn.num_batches_tracked"] + 1}
    return model | statistics | counter | {"w": model["w"] + rate * (TARGET + 0.1 * noise - model["w"])}


def root(server_round, arrays):
    return fit(values(arrays), server_round, 99)


def uphill(model, *seed):
    return fit(model, *seed, rate=-0.45)


def run(attackers=0, attack=uphill, *, nodes=5, rounds=10, inner=None, table=None, folder=None, claim=10**6, **options):
    """Return the last model and the strategy. The first partitions attack."""
    config = {f"robustcomp.{key}": value for key, value in (table or {}).items()}
    app = ClientApp(mods=[configured_mod])

    @app.train()
    def train(message, context):
        node, model = context.node_config["partition-id"], values(message.content["arrays"])
        trained = (attack if node < attackers else fit)(model, message.content["config"]["server-round"], node)
        metrics = MetricRecord({"num-examples": claim if node < attackers else 100})
        return Message(RecordDict({"arrays": record(trained), "metrics": metrics}), reply_to=message)

    strategy = configured_strategy(inner or FedAvg(fraction_evaluate=0.0), config, **{"root": root} | options)
    with InProcessGrid(app, nodes, run_config=config) as grid:
        started = Checkpointed(strategy, folder) if folder else strategy
        return values(started.start(grid, record(START), rounds).arrays), strategy


def error(model):
    return np.linalg.norm(model["w"] - TARGET) / np.linalg.norm(TARGET)


def weights(strategy):
    return [weight for _, weight in sorted(strategy.reports[-1].weights.items())]


def warnings_of(caplog, topic="root"):
    return [line.getMessage() for line in caplog.records if line.levelno == logging.WARNING and topic in line.getMessage()]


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
    "alone": lambda: {"table": {"strategy.filters": "learnt-weights"}},
    "roster": lambda: {"roster": {f"partition-{node}": {"examples": 900 - 100 * node} for node in range(5)}},
    "top-k": lambda: {"table": {"compressor.name": "top-k", "compressor.ratio": 0.4}},
    **{name: lambda name=name: {"table": {"compressor": name}} for name in ("l1-sign", "qsgd", "drive")},
}


@pytest.mark.one_in(3, always="default")
@pytest.mark.slow
@pytest.mark.parametrize("setup", SETUPS)
def test_two_honest_nodes_outweigh_three(setup):
    model, strategy = run(3, **SETUPS[setup]())
    assert error(model) < 0.3
    assert sum(weights(strategy)[:3]) < 0.15 and sum(weights(strategy)) == pytest.approx(1)
    assert {strategy.reports[-1].filtered[node].filter for node in strategy.reports[-1].trimmed} == {"learnt-weights"}


@pytest.mark.slow
@pytest.mark.parametrize("attackers", [1, 3])
def test_the_log_tells_of_excluded_nodes_and_suggests_no_setting_that_readmits_them(attackers, caplog):
    reports = run(attackers)[1].reports
    assert all(warnings_of(caplog, str(node)) for node in reports[-1].trimmed)
    assert len(warnings_of(caplog)) == 1 + (attackers > 1) and not warnings_of(caplog, "robustcomp.strategy")


@pytest.mark.parametrize("nodes", [2, 5])
def test_honest_nodes_keep_their_weights_and_the_root_runs_once_a_round_outside_the_model(nodes):
    calls = []

    def biased(server_round, arrays):
        calls.append(server_round)
        return root(server_round, arrays) | {"frozen": START["frozen"] + 0.1}

    model, strategy = run(nodes=nodes, rounds=6, root=biased)
    assert calls == [1, 2, 3, 4, 5, 6] and weights(strategy) == pytest.approx([1 / nodes] * nodes)
    assert error(model) == pytest.approx(0.7**6, abs=0.02) and np.array_equal(model["frozen"], START["frozen"])


@pytest.mark.slow
def test_a_trusted_node_keeps_its_weight():
    assert weights(run(2, claim=100, roster={"partition-0": {"trusted": True}})[1])[:2] == pytest.approx([0.25, 0])


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [1, 6])
def test_a_large_site_sets_the_pace_from_the_first_round(rounds):
    slow = {"attackers": 4, "attack": lambda model, *seed: fit(model, *seed, rate=0.03), "claim": 5, "rounds": rounds}
    assert error(run(**slow)[0]) < 0.8**rounds < 0.9**rounds < error(run(**slow, root=None)[0])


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
    assert [run(rounds=1, root=given)[1].receiver.reads_padding for given in (None, root)] == [True, False]


def play(strategy, rows, claims, round_):
    model = {"w": torch.zeros(rows.shape[1])}
    replies = [
        answer(message, torch.from_numpy(row).float(), Identity(), metrics={"num-examples": int(claim)}, model=model)
        for message, row, claim in zip(ask(strategy, len(rows), model, round_), rows, claims, strict=True)
    ]
    strategy.aggregate_train(round_, replies)
    return strategy.reports[-1]


def steady(update):
    """Return a strategy whose root always has this update."""
    return RobustCompressed(compressor=Identity(), root=TrustedRoot(lambda *_: {"w": update}, reply="update"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(16, 1000)))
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


def test_a_step_against_the_root_shrinks_to_a_tenth():
    assert play(steady(-np.eye(100)[0]), np.eye(100)[[0] * 5], [1] * 5, 1).step == pytest.approx(0.1)


def test_a_long_update_is_curbed_in_the_round_of_the_strike_and_in_the_next():
    strategy, steps = steady(np.eye(100)[0]), []
    for round_, cosine in enumerate([0.1, -0.01, 0.1, 0.1], 1):  # too mild a strike to cost the node its weight
        rows = np.eye(100)[1:6] + np.outer([cosine, 0.05, 0.05, 0.05, 0.05], np.eye(100)[0])
        steps.append(play(strategy, rows * np.c_[[9, 1, 1, 1, 1]], [10**6, 1, 1, 1, 1], round_).step)
    assert max(steps[1:3]) < 1 and min(steps[::3]) > 3


@pytest.mark.parametrize("seen_by_root", [False, True])
def test_an_unusual_node_is_spared_only_if_the_root_has_its_kind_of_data(seen_by_root):
    rng, rare = np.random.default_rng(0), 12.0 * (np.arange(20_000) < 200)
    strategy = steady(1 + seen_by_root * 2 * rare)
    for round_ in (1, 2, 3):
        rows = 1 + 0.5 * rng.normal(size=(6, rare.size))
        rows[0] += rare
        report = play(strategy, rows, [1] * 6, round_)
    assert report.survived[min(report.survived)] == pytest.approx(float(seen_by_root))


def test_an_excluded_node_leaves_the_trim_to_the_stages_that_stop_a_backdoor():
    rng, strategy = np.random.default_rng(0), steady(np.ones(20_000))
    rows = 1 + 0.5 * rng.normal(size=(6, 20_000))
    rows[0, :200] += 12
    rows[5] *= -1
    filtered = [play(strategy, rows, [1] * 6, round_) for round_ in (1, 2, 3)][-1].filtered
    assert (filtered[min(filtered)].filter, filtered[max(filtered)].filter) == ("excess", "learnt-weights")


def mean_factors(means, noise, alignment=0.0):
    """Return the nodes' mean weight factors in a run whose cosines with the root scatter around ``means``."""
    rng, reputation, nodes, factors = np.random.default_rng(0), Reputation(), [*range(len(means))], []
    for _ in range(60):
        cosines, ones = np.clip(rng.normal(means, noise), -1, 1), np.ones(len(means))
        reputation = reputation.after(nodes, Evidence(cosines, ones, alignment * ones, ones, 1.0), 10**6)
        factors.append(reputation.of(nodes).factors)
    return np.mean(factors[5:], axis=0)


@pytest.mark.parametrize("scale", [0.01, 0.2])
def test_evidence_counts_by_its_noise(scale):
    factors = mean_factors(scale * np.array([-2] + [0.5] * 9), scale)
    assert factors[0] < 0.05 and factors[1:].mean() > 0.8


@pytest.mark.parametrize("scale", [0.01, 0.1])
def test_one_brilliant_node_discredits_nobody_and_shields_no_clear_attack(scale):
    factors = mean_factors(np.array([1, -7 * scale] + [0.5 * scale] * 8), scale)
    assert factors[1] < 0.05 and factors[2:].mean() > 0.8


@pytest.mark.parametrize("colluding", [False, True])
def test_one_sided_examples_leave_the_other_nodes_their_weights_unless_these_act_as_one(colluding):
    factors = mean_factors([0.75, 0.1, 0, 0] + [-0.2] * 6, 0.05, 0.9 * colluding * (np.arange(10) > 3))
    assert factors[4:].mean() == pytest.approx(float(not colluding), abs=0.1)


def _raises(server_round, arrays):
    raise OSError("the disk is gone")


@pytest.mark.one_in(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    "broken",
    [_raises, lambda _, arrays: values(arrays) | {"w": np.full(SHAPE, np.nan)}, lambda _, arrays: arrays, lambda *_: None],
    ids=["raises", "NaN", "unchanged", "None"],
)
@pytest.mark.parametrize("attackers", [1, 3])
def test_a_root_that_breaks_gets_one_line_and_the_weights_last(broken, attackers, caplog):
    model, strategy = run(
        attackers, rounds=15, root=lambda server_round, arrays: (root if server_round < 4 else broken)(server_round, arrays)
    )
    assert len(warnings_of(caplog, "root fails")) == 1 and not any(report.skipped for report in strategy.reports)
    assert error(model) < 0.1 and weights(strategy)[0] == 0


@pytest.mark.parametrize("rate", [-0.3, -6])
def test_a_root_that_never_works_leaves_the_stages_of_0_5(rate):
    servers = ({"root": _raises}, {"root": None, "table": {"strategy.filters": CHAIN_OF_0_5}})
    models = [run(1, lambda *given: fit(*given, rate=rate), rounds=4, **server)[0] for server in servers]
    assert models[0]["w"] == pytest.approx(models[1]["w"])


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


def test_a_resumed_run_goes_on_alike(tmp_path):
    def reformed(model, server_round, node):
        return (uphill if server_round < 3 else fit)(model, server_round, node)

    run(3, reformed, rounds=2, folder=tmp_path)
    assert np.array_equal(run(3, reformed, rounds=4, folder=tmp_path)[0]["w"], run(3, reformed, rounds=4)[0]["w"])


@pytest.mark.parametrize("damage", [{"standing": np.full((5, 4), np.nan)}, {"standing": np.zeros(3)}, {"scalars": -np.ones(3)}])
def test_a_damaged_state_is_refused(damage):
    defence = pickle.loads(pickle.dumps(run(rounds=1)[1].defence))
    (state := defence.state())["robustcomp.stage.learnt-weights"].update(record(damage))
    with pytest.raises(ConfigurationError, match="learnt-weights"):
        defence.restore(state)


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{"sampled": 6}, {"asynchronous": True, "node_seconds": [1] * 7 + [4] * 3}], ids=str)
def test_sampled_and_late_nodes_are_judged_too(fields):
    problem = {"name": "least-squares", "samples": 1000, "dimension": 20}
    strategy, attack = {"name": "robust-compressed", "step_size": 0.2}, {"name": "scaling", "factor": -1.5}
    base = {"nodes": 10, "byzantine": 5, "rounds": 30, "compressor": "identity", "root_samples": 100}
    records = run_scenario(Scenario.parse(base | fields | {"problem": problem, "strategy": strategy, "attack": attack}))
    assert records[-1]["error"] < 0.1 * records[0]["error"]


def test_differential_privacy_refuses_a_root_or_warns_of_it(caplog):
    private = DifferentialPrivacyServerSideFixedClipping(FedAvg(), 1.0, 1.0, 5)
    with pytest.raises(ConfigurationError, match=r"root must be.*privacy"):
        configured_strategy(private, {}, root=root)
    configured_strategy(private, {"robustcomp.strategy.filters": "learnt-weights"}, root=root)
    assert len(warnings_of(caplog)) == 1


@pytest.mark.parametrize(
    ("filters", "given"), [("learnt-weights", None), ("fl-trust+learnt-weights", root), ("excess+learnt-weights", root)]
)
def test_a_chain_that_cannot_work_is_refused(filters, given):
    with pytest.raises(ConfigurationError, match="learnt-weights"):
        RobustCompressed(compressor=Identity(), filters=filters, root=given)


def test_a_loss_that_goes_unused_is_warned_of(caplog):
    run(rounds=2, root=TrustedRoot(root, lambda *_: 0.0))
    assert len(warnings_of(caplog)) == 1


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
