"""A site joins a model that already fits the others, whose updates are short and have no direction in common."""

import pickle
import re
import tomllib

import numpy as np
import pytest
import torch

from flwr_robustcomp import Aggregator
from flwr_robustcomp.stages import Leniency
from tests.support.defended_runs import D, Run, converging, spied
from tests.support.federation import Federation, noise


def converged(round_, first=1.0, consistency=0.8, m=5, d=D):
    """Return updates that only repeat their own node's. The first is so many times as long."""
    rows = np.sqrt(consistency) * noise(9, 9, shape=(m, d)) + np.sqrt(1 - consistency) * noise(round_, shape=(m, d))
    rows[0] *= first
    return rows


def trained(rounds, weights=1000.0, **options):
    run = Run(**options)
    run.model = {"w": torch.full_like(run.model["w"], weights)}
    for rows in rounds:
        run.play(rows)
    return run


@pytest.mark.parametrize(("consistency", "lenient"), [(0.4, False), (0.6, True)])
def test_a_run_is_lenient_once_the_nodes_repeat_themselves(consistency, lenient):
    filters, seen = spied()
    trained((converged(round_, consistency=consistency) for round_ in range(3)), filters=filters)
    assert seen == [False, lenient, lenient]


@pytest.mark.parametrize(
    ("skew", "shared", "weights", "lenient"),
    [(0.5, 0, 1000.0, True), (0.5, 0, 1.0, False), (0.5, 0.5, 1.0, True), (0, 0, 1.0, True)],
)
def test_nodes_with_label_skew_get_that_leniency_only_on_a_trained_model(skew, shared, weights, lenient):
    angles = np.linspace(0, 2 * np.pi, 10, endpoint=False)
    lasting = skew * np.c_[np.cos(angles), np.sin(angles)] @ noise(1, shape=(2, D)) + shared * noise(7, 7, shape=(D,))
    filters, seen = spied()
    run = trained((converged(round_, m=10) + lasting for round_ in range(2)), weights, filters=filters)
    for round_ in range(2, 8):  # by now the updates are short beside either model
        run.resume()
        run.play(0.1 * (converged(round_, m=10) + lasting))
    assert seen == [False] + [lenient] * 7


@pytest.mark.parametrize(
    ("lengths", "options", "counts"),
    [
        ((12, 12, 12), {}, True),
        ((0, 12, 12), {}, True),
        ((1, 1, 12), {}, False),
        ((12, 12, 30), {}, False),
        ((300, 300, 300), {}, False),
        ((12, 12, 12), {"weights": 20.0}, False),
        ((12, 12, 12), {"strict": True}, False),
        ((12, 12, 12), {"length_screen": 5}, False),
    ],
)
def test_an_overlong_update_counts_if_it_was_so_from_the_first_and_is_short_beside_the_model(lengths, options, counts):
    run = trained((converged(round_, length) for round_, length in enumerate(lengths)), **options)
    assert run.shares[0] == pytest.approx(counts * 3 / 12, rel=0.1)


def test_overlong_lookalikes_are_dropped_even_if_neither_is_a_witness():
    aggregate = Aggregator(seed=0)
    model = np.full(D, 1000.0)
    for round_ in range(5):
        rows = converged(round_, 12, m=100)
        rows[1] += rows[0]
        rows[2] *= 12
        aggregate(model - rows, model=model)
        assert [aggregate.weights[node] > 0 for node in range(3)] == [False, False, round_ > 1]


def test_a_subclass_keeps_its_own_state_and_its_word_on_overlong_updates():
    class Counting(Leniency):
        def length_excuses(self, state):
            return ()

        def __call__(self, survivors, state):
            survivors, count = super().__call__(survivors, state.get("count", 0) + 1)
            return survivors, {"count": count}

    run = trained((converged(round_, 12) for round_ in range(3)), stages={"leniency": Counting()})
    assert run.shares[0] == 0 and run.strategy._server.stage_states.latest["leniency"] == {"count": 3}


@pytest.mark.parametrize(("length", "gains"), [(2, False), (12, True)])
def test_momentum_makes_up_for_what_a_new_site_cannot_regain_in_weight(length, gains):
    run = trained([])
    own_way = noise(9, 9, shape=(5, D))[0]
    pulls = [run.play(converged(round_, length)) @ own_way for round_ in range(7)]
    assert (pulls[-1] > 1.3 * pulls[2]) == gains


def test_a_clipped_new_site_soon_moves_the_model_as_fast_as_under_fedavg():
    run = trained([])
    own_way = noise(9, 9, shape=(10, D))[0]
    pulls = [run.play(converged(round_, 6, m=10)) @ own_way for round_ in range(5)]
    assert pulls[-1] > 0.85 * converged(4, 6, m=10).mean(axis=0) @ own_way


@pytest.mark.parametrize(("stages", "gains"), [({}, True), ({"leniency": False}, False)])
def test_a_site_that_joins_a_running_federation_gets_that_momentum_too(stages, gains):
    aggregate = Aggregator(seed=0, momentum=True, stages=stages)
    for round_ in range(4):
        aggregate(converged(round_, m=6)[1:] + 4 * 0.5**round_ * noise(7, 7, shape=(D,)), nodes=range(1, 6))
    own_way = noise(9, 9, shape=(6, D))[0]
    pulls = [aggregate(converged(round_, 8, m=6), nodes=range(6)) @ own_way for round_ in range(4, 10)]
    assert (pulls[-1] > 1.3 * pulls[0]) == gains


def test_a_resumed_run_admits_the_site_as_the_whole_one_does():
    whole = trained([])
    resumed = trained([])
    for round_, length in enumerate([12, 12, 12, 30, 12]):
        resumed.resume()
        np.testing.assert_array_equal(whole.play(converged(round_, length)), resumed.play(converged(round_, length)))
    assert resumed.shares[0] > 0


@pytest.mark.parametrize("bits", [2, 0.25])
def test_the_site_counts_under_compression(bits):
    def fit(model, node, round_):
        return {"w": model["w"] - converged(round_, 12, 0.9, d=2**17)[node].astype(np.float32).reshape(256, -1)}

    federation = Federation(fit, bits=bits)
    federation.run({"w": 50 * noise(0, shape=(256, 512))})
    assert federation.strategy.reports[-1].survived[1000] > 0.2


@pytest.mark.parametrize(("at_first", "kept"), [(0.5, True), (3, False)])
def test_new_ids_neither_give_an_excuse_nor_take_it(at_first, kept):
    aggregate = Aggregator(seed=0)
    for round_ in range(10):
        aggregate = pickle.loads(pickle.dumps(aggregate))
        aggregate(converging(0.5, round_, at_first), nodes=np.arange(5) + 100 * (round_ > 2))
    assert (aggregate.weights[100] > 0.1) == kept


@pytest.mark.parametrize(("length", "kept"), [(2, True), (1.1, True), (0.8, False)])
def test_only_a_site_that_began_long_may_oppose_converged_nodes(length, kept):
    def rows(round_):
        updates = converged(round_)
        updates[0] = length * (updates[0] - 0.3 * updates[1:].sum(axis=0))
        return updates

    run = trained(map(rows, range(8)), stages={"response": False})  # these updates descend no loss
    assert (run.shares[0] > 0.5) == kept


def test_a_first_round_that_only_just_has_a_direction_does_not_cost_a_differing_site_its_weight():
    def rows(round_):
        updates = converged(round_)
        if round_ < 2:
            updates += np.array([[0.15], [0.35], [0.5], [1.5], [1.5]]) * noise(7, 7, shape=(D,))
        else:
            updates[0] -= 0.3 * updates[1:].sum(axis=0)
        return updates

    assert trained(map(rows, range(10))).shares[0] > 0.5


def test_a_differing_site_may_oppose_by_more_than_a_modest_first_agreement():
    def rows(round_):
        updates = converged(round_)
        if round_ < 2:
            updates[1:] += 0.6 * noise(7, 7, shape=(D,))
        else:
            updates[0] -= 0.7 * updates[1:].sum(axis=0)
        return updates

    assert trained(map(rows, range(10))).shares[0] > 0.5


@pytest.mark.parametrize(
    ("options", "share"),
    [
        ({}, "7%"),
        ({"strict": True}, "0%"),
        ({"length_screen": 5}, "0%"),
        ({"length_screen": 50}, "7%"),
        ({"length_screen": 0}, "7%"),
    ],
)
def test_a_site_that_is_held_back_is_named_with_its_share_and_a_roster_line_that_works(options, share):
    rounds = [converged(round_, 30) for round_ in range(5)]
    (finding,) = trained(rounds, **options).report.findings
    assert (finding.node, finding.level) == (1000, "unusual")
    assert f" {share} " in finding.seen and "new site" in finding.likely

    line = re.search(r'robustcomp\.strategy\.roster = ".*"', finding.advice)[0]
    trusting = trained(rounds, **options, **tomllib.loads(line)["robustcomp"]["strategy"])
    assert trusting.shares[0] == 1
    assert not any(report.alarm for report in trusting.strategy.reports)


def test_a_finding_is_renewed_once_when_its_site_comes_to_be_held_back():
    run = trained(converged(round_, 2.5 if round_ < 5 else 12) for round_ in range(12))
    lines = {report.round_: report.roster_warning for report in run.strategy.reports if report.roster_warning}
    assert {round_: "FedAvg" in line for round_, line in lines.items()} == {3: False, 8: True}
    (finding,) = run.report.findings
    assert finding.since == 1
    assert "#sites-that-differ" in finding.advice and "trusted = true" not in finding.advice


def test_a_stage_that_leaves_an_update_alone_is_not_named_for_its_clipping():
    def rows(round_):
        updates = converged(round_)
        updates -= 0.5 * updates.mean(axis=0)  # so that they oppose each other, and size-fading looks at their norms
        updates[0] *= 4
        return updates

    run = trained(map(rows, range(3)))
    assert 0.5 < run.shares[0] < 1
    assert 1000 not in run.report.filtered


def test_a_site_that_becomes_huge_later_is_broken():
    run = trained(converged(round_, 1 if round_ < 2 else 30) for round_ in range(5))
    assert [finding.level for finding in run.report.findings] == ["broken"]
