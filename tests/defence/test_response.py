"""A node whose updates climb its own loss is dropped, however the nodes differ, and no node that descends is."""

import pickle

import numpy as np
import pytest

from flwr_robustcomp import Aggregator, Checkpointed, TopK
from flwr_robustcomp.defence.stages import response
from flwr_robustcomp.stages import NormLimit, Response
from tests.support.defended_runs import D, Run
from tests.support.effort import effort
from tests.support.federation import Federation, noise


def descent(model, node, round_, seed=0, rate=0.1):
    """Return the noisy update of a node whose quadratic loss has a curvature and an optimum of its own."""
    curvature = np.random.default_rng([seed, node]).uniform(0.2, 2, model.shape)
    gradient = curvature * (model - noise(seed, node, 1, shape=model.shape))
    return rate * (gradient + 0.1 * noise(seed, node, round_, 2, shape=model.shape))


def dropped_by_round(factor, rounds=10, m=10, d=D, seed=0, sampled=None, **options):
    """Return the nodes without weight in each round. ``factor(node, round_)`` scales an update."""
    aggregate = Aggregator(**{"seed": seed, "filters": [Response()], **options})
    model = np.zeros(d)
    dropped = []
    for round_ in range(1, rounds + 1):
        nodes = np.random.default_rng([seed, round_]).permutation(m)[:sampled].tolist()
        updates = [factor(node, round_) * descent(model, node, round_, seed) for node in nodes]
        model = model - aggregate(updates, nodes=nodes)
        aggregate = pickle.loads(pickle.dumps(aggregate))
        dropped.append({node for node, weight in aggregate.weights.items() if weight == 0})
    return dropped


def reversing(attackers=2, factor=1, start=1):
    return lambda node, round_: -factor if node < attackers and round_ >= start else 1


@pytest.mark.parametrize("seed", range(effort(5, 100)))
def test_a_reversal_is_dropped_from_any_round_and_nobody_else(seed):
    rng = np.random.default_rng(seed)
    m = int(rng.choice([5, 10, 20]))
    start = int(rng.integers(1, 6))
    dropped = dropped_by_round(reversing(m // 5, rng.uniform(1, 3), start), rounds=20, m=m, seed=seed)
    assert set().union(*dropped) == dropped[-1] == set(range(m // 5))
    assert not any(dropped[: start - 1])


@pytest.mark.parametrize("options", [{"filters": None}, {"filters": None, "strict": True}])
def test_the_default_and_the_strict_chain_have_the_stage(options):
    assert dropped_by_round(reversing(), **options)[-1] == {0, 1}
    assert dropped_by_round(reversing(), **options, stages={"response": False})[-1] == set()


SCHEDULES = {
    "constant": lambda node, round_: 1,
    "warm-up": lambda node, round_: round_ / 12,
    "decay": lambda node, round_: 0.8**round_,
    "more epochs": lambda node, round_: 3 if node == 0 and round_ > 4 else 1,
    "stops": lambda node, round_: node > 0 or round_ < 4,
}


@pytest.mark.parametrize("d", [3, 30, D])
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_no_node_that_descends_is_dropped(schedule, d):
    for seed in range(effort(1, 20)):
        assert not any(dropped_by_round(SCHEDULES[schedule], rounds=12, d=d, seed=seed))


def test_no_node_is_dropped_for_noise_that_moves_its_coordinates_together():
    """A batch gives a layer an update of low rank, so a response varies far more than the number of weights suggests."""
    rounds_with_drops = 0
    seeds = effort(4, 40)
    for seed in range(seeds):
        directions = noise(seed, shape=(20, D))
        aggregate = Aggregator(seed=seed, filters=[Response()])
        model = np.zeros(D)
        for round_ in range(25):
            gradient = model - directions.sum(axis=0)
            updates = 0.02 * (gradient + noise(seed, round_, shape=(5, 20)) @ directions)
            model = model - aggregate(updates)
            rounds_with_drops += not all(aggregate.weights.values())
    assert rounds_with_drops <= 0.02 * 25 * seeds


@pytest.mark.parametrize(("sign", "dropped"), [(1, []), (0, []), (-1, [0])])
def test_a_loss_that_curves_downwards_in_a_small_array_is_no_reversal(sign, dropped):
    aggregate = Aggregator(seed=0, filters=[Response()])
    model = {"experts": np.zeros(D), "router": np.zeros(D // 20)}
    for round_ in range(1, 9):
        updates = [{name: descent(array, node, round_) for name, array in model.items()} for node in range(10)]
        updates[0]["experts"] *= sign
        updates[0]["router"] = -3 * model["router"] - 0.3 * noise(5, shape=D // 20)
        step = aggregate(updates)
        model = {name: model[name] - step[name] for name in model}
    assert [node for node, weight in aggregate.weights.items() if weight == 0] == dropped


@pytest.mark.parametrize("seed", range(effort(3, 50)))
def test_a_faint_reversal_in_most_weights_counts_beside_a_few_large_coordinates(seed):
    aggregate = Aggregator(seed=seed, filters=[Response()])
    model = {"body": np.zeros(D), "head": np.zeros(50)}
    optimum = {"body": 0.6 * noise(seed, shape=D), "head": 1000 * noise(seed, shape=50)}
    for round_ in range(1, 7):
        updates = [{name: 0.1 * (array - optimum[name]) for name, array in model.items()} for _ in range(10)]
        for node, update in enumerate(updates):
            update["body"] += 0.1 * noise(seed, node, round_, shape=D)
        updates[0] = {name: -array for name, array in updates[0].items()}
        step = aggregate(updates)
        model = {name: model[name] - step[name] for name in model}
    assert [node for node, weight in aggregate.weights.items() if weight == 0] == [0]


def test_nodes_that_have_nearly_stopped_do_not_outvote_those_whose_updates_grow():
    def factor(node, round_):
        return 1.2**round_ / 5 if node < 4 or round_ < 4 else 0.02

    assert not any(dropped_by_round(factor, filters=[NormLimit(), Response()]))


def test_at_most_t_nodes_are_dropped_and_none_if_most_climb():
    assert max(map(len, dropped_by_round(reversing(4)))) == 2
    assert not any(dropped_by_round(reversing(7)))


def test_a_node_that_is_mended_returns():
    dropped = dropped_by_round(lambda node, round_: -1 if node == 0 and round_ < 12 else 1, rounds=14)
    assert (dropped[10], dropped[11:]) == ({0}, [set()] * 3)


def test_a_long_sound_past_does_not_hide_a_reversal():
    assert dropped_by_round(reversing(start=16), rounds=19)[-1] == {0, 1}


def test_sampled_nodes_are_compared_with_the_models_that_they_trained():
    dropped = dropped_by_round(reversing(), rounds=25, m=30, sampled=10)
    assert set().union(*dropped) == {0, 1}


def test_it_does_nothing_for_nodes_that_never_return():
    aggregate = Aggregator(filters=[Response()])
    model = np.zeros(D)
    for round_ in range(5):
        updates = [reversing()(node, 1) * descent(model, node, round_) for node in range(10)]
        model = model - aggregate(updates, nodes=range(10 * round_, 10 * round_ + 10))
        assert all(aggregate.weights.values())


def test_its_memory_is_bounded_however_many_nodes_come(monkeypatch):
    monkeypatch.setattr(response, "_ENTRIES", 8000)
    monkeypatch.setattr(response, "_MOST_NODES", 32)
    aggregate = Aggregator(filters=[Response()], seed=0)
    model = np.zeros(10_000)
    for round_ in range(1, 12):
        nodes = [*range(8), *range(8 * round_, 8 * round_ + 4)]
        model = model - aggregate([reversing()(node, 1) * descent(model, node, round_) for node in nodes], nodes=nodes)
        pasts = aggregate._states["response"].pasts
        assert pasts.updates.size == pasts.models.size <= 8000 and len(pasts.nodes) <= 32
    assert [node for node, weight in aggregate.weights.items() if weight == 0] == [0, 1]


def test_the_sample_depends_on_the_secret_seed():
    def places(seed):
        aggregate = Aggregator(seed=seed)
        aggregate(noise(0, shape=(10, 200_000)))
        return aggregate._states["response"].sample.places.tolist()

    assert places(1) == places(1) != places(2)


@pytest.mark.parametrize("compressor", [None, TopK(ratio=0.3)])
def test_a_resumed_run_drops_the_same_nodes_and_names_them(compressor):
    whole = Run(compressor)
    resumed = Run(compressor)
    for round_ in range(1, 8):
        model = whole.model["w"].numpy().ravel()
        updates = [reversing()(node, round_) * descent(model, node, round_) for node in range(10)]
        resumed.resume()
        np.testing.assert_array_equal(whole.play(updates), resumed.play(updates))
    assert {node: verdict.filter for node, verdict in resumed.report.filtered.items()} == {1000: "response", 1001: "response"}
    for finding in whole.report.findings:
        assert (finding.kind, finding.level) == ("climbs", "broken") and "climb its own loss" in finding.seen
    assert len(whole.report.findings) == 2
    assert not any("trust" in (report.roster_warning or "") for report in whole.strategy.reports)


def test_a_node_that_only_owes_a_debt_is_dropped_but_not_called_broken():
    run, sent = Run(None), []
    for round_ in range(1, 9):
        updates = [descent(run.model["w"].numpy().ravel(), node, round_) for node in range(10)]
        updates[0] = -updates[0] if round_ <= 3 else np.mean(sent, axis=0) + 0.02 * noise(round_, shape=D)
        sent.append(updates[0])
        run.play(updates)
    assert run.report.filtered[1000].filter == "response"
    assert "climbs" not in [finding.kind for report in run.strategy.reports for finding in report.findings]


@pytest.mark.parametrize("factor", [1e-30, 1e14, 1e30])
def test_no_length_spoils_the_state(factor):
    run = Run(length_screen=0)
    for round_ in range(1, 5):
        updates = [descent(run.model["w"].numpy().ravel(), node, round_) for node in range(10)]
        updates[0] *= factor if round_ % 2 else 1
        run.play(updates)
        run.resume()
    assert run.shares[1:].all()


def test_a_trusted_node_keeps_its_weight():
    run = Run(roster="{1000.trusted = true}")
    for round_ in range(1, 5):
        model = run.model["w"].numpy().ravel()
        run.play([reversing()(node, round_) * descent(model, node, round_) for node in range(10)])
    assert run.shares[0] == 1 and run.shares[1] == 0


def reversed_first(model, node, round_):
    update = reversing(1)(node, round_) * descent(model["w"], node, round_, rate=0.05)
    return model | {"w": (model["w"] - update).astype(np.float32)}


@pytest.mark.slow
@pytest.mark.parametrize("table", [{}, {"compressor": {"name": "arraywise", "bits": 0.25}}, {"bits": "auto"}])
def test_it_works_at_two_bits_and_below_beside_a_mask(table):
    federation = Federation(reversed_first, **table)
    federation.run({"w": noise(9, shape=(128, 640)), "mask": np.full(5, -np.inf, np.float32)}, rounds=8)
    reports = federation.strategy.reports
    assert {node for report in reports for node, verdict in report.filtered.items() if verdict.filter == "response"} == {1000}
    assert reports[-1].survived[1000] == 0


@pytest.mark.slow
def test_a_resumed_run_can_take_up_the_stage(tmp_path):
    def stages_named(rounds, **options):
        federation = Federation(reversed_first, strategy=options)
        federation.run(rounds=rounds, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
        return {verdict.filter for report in federation.strategy.reports for verdict in report.filtered.values()}

    assert "response" not in stages_named(6, stages={"response": False})
    assert "response" in stages_named(10, stages={"reputation": False})
