"""The default's weights, momentum and bounds, over several rounds."""

from dataclasses import fields, replace

import numpy as np
import pytest
from flwr.app import Array
from flwr.serverapp.strategy import FedAvg, FedAvgM

from flwr_robustcomp import ConfigurationError, configured_strategy
from flwr_robustcomp.defence import outcome
from flwr_robustcomp.defence.default import DEFENCE
from flwr_robustcomp.defence.server_step import Momentum
from flwr_robustcomp.stages import Reputation
from flwr_robustcomp.strategies import Stage, default_defence
from tests.support.defended_runs import D, Run, iid, survivors_of
from tests.support.effort import effort
from tests.support.federation import Federation, noise, record, values
from tests.support.parts.compressors import TRAINING
from tests.support.unit_rounds import TRIMS, most_share

WITHOUT_MOMENTUM = DEFENCE.removesuffix("+catch-up")


def non_iid(round_, m=10):
    return iid(round_, m) + noise(7, 7, shape=(m, 4)) @ noise(8, 8, shape=(4, D))


def cancelling(round_, m=10):
    """Return `non_iid` updates that have little in common."""
    rows = non_iid(round_, m)
    return rows - 0.7 * rows.mean(axis=0)


def undone(rounds, m=10, attackers=2, tactic=None):
    """Yield rounds in which attackers look like everybody else, but the honest nodes undo their last updates."""
    last = np.zeros((m, D))
    for round_ in range(rounds):
        fresh = noise(round_, shape=(m, D))
        rows = 0.7 + fresh
        rows[attackers:] -= 0.4 * last[:attackers].sum(axis=0)
        if tactic == "praise":
            rows[:attackers] += last[:attackers][::-1]
        if tactic == "blame":
            rows[:attackers] -= last[-1]
        last = fresh
        yield rows


@pytest.mark.slow
@pytest.mark.parametrize(("m", "attackers"), [(5, 1), (10, 2), (50, 2)])
@pytest.mark.parametrize("tactic", [None, "praise", "blame"])
def test_hindsight_drops_the_nodes_whose_updates_the_others_undo(m, attackers, tactic):
    run = Run(stages={"response": False})
    for rows in undone(4, m, attackers, tactic):
        run.play(rows)
        assert run.round_ > 1 or not run.report.filtered
    assert not run.shares[:attackers].any() and run.shares[attackers:].all()
    assert run.report.filtered[1000].filter == "reputation"


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(TRAINING))
def test_every_compressor_resumes_with_the_last_rounds_updates(name):
    whole = Run(TRAINING[name])
    resumed = Run(TRAINING[name])
    for rows in undone(3, m=5, attackers=1):
        resumed.resume()
        resumed.resume()
        np.testing.assert_array_equal(whole.play(rows), resumed.play(rows))
    assert (
        whole.strategy._server.stage_states.latest["reputation"]
        == resumed.strategy._server.stage_states.latest["reputation"]
        != {}
    )


def test_a_dropped_node_returns_once_it_is_honest():
    run = Run()
    for rows in undone(2, m=5, attackers=1):
        run.play(rows)
    assert run.shares[0] == 0
    for round_ in range(10, 30):
        run.play(iid(round_, m=5))
    assert run.shares[0] > 0.5


@pytest.mark.slow
@pytest.mark.parametrize(("opposition", "kept"), [(0.15, True), (0.5, False)])
def test_an_unusual_site_keeps_its_weight_while_it_opposes_iid_nodes_only_faintly(opposition, kept):
    run = Run()
    for round_ in range(30):
        rows = noise(round_, shape=(5, D))
        rows[0] -= opposition
        rows[1:] += 0.3
        run.play(rows)
    assert (run.shares[0] > 0.5) == kept


def test_a_node_that_copies_from_the_others_replies_is_dropped():
    run = Run()
    for round_ in range(3):
        rows = noise(round_, shape=(5, D)) + 0.1
        rows[0] += rows[1:].sum(axis=0)
        run.play(rows)
    assert list(run.report.trimmed) == [1000]


@pytest.mark.parametrize("m", [10, 100])
def test_colluders_lose_weight_in_their_first_round(m):
    rows = iid(0, m)
    rows[: m // 5] = rows[0]
    run = Run()
    run.play(rows)
    assert run.shares[: m // 5].max() < 0.4 < 0.9 < run.shares[m // 5 :].min()
    assert run.report.filtered[1000].filter == "lookalikes"


@pytest.mark.parametrize(("m", "colluders"), [(10, 0), (10, 2), (10, 3), (100, 20)])
def test_a_strict_run_drops_colluders_but_no_more_than_the_trim(m, colluders):
    rows = iid(0, m)
    rows[:colluders] = rows[0]
    run = Run(strict=True)
    run.play(rows)
    assert np.count_nonzero(run.shares[:colluders] == 0) == min(colluders, m // 5)
    assert run.shares[colluders:].min() > 0.9


class Lowering(Stage):
    name = "lowering"

    def __call__(self, survivors, state):
        return survivors.weighted({1000: 0.6}, self.name), state


def test_the_report_has_the_weights_of_the_step():
    run = Run(filters=[*default_defence(), Lowering()])
    step = run.play(np.eye(10, D))
    assert [run.report.weights[1000 + node] for node in range(10)] == pytest.approx(step[:10])
    assert step[0] == pytest.approx(0.6 / 9.6)


def test_the_advice_on_sizes_leaves_out_the_weight_that_a_stage_takes():
    def advice(filters):
        run = Run(filters=filters)
        for round_ in range(8):
            run.play(iid(round_), [1000] + [10] * 9)
        return [report.roster_warning for report in run.strategy.reports if report.roster_warning]

    assert advice([*default_defence(), Lowering()]) == advice(default_defence()) != []


@pytest.mark.parametrize("value", [-1, np.nan, np.inf, "1"])
def test_every_parameter_of_a_stage_is_validated(value):
    for stage in default_defence():
        for parameter in fields(stage)[1:]:
            with pytest.raises(ConfigurationError, match=f"{parameter.name} of '{stage.name}' must be .*, got {value!r}"):
                replace(stage, **{parameter.name: value})


@pytest.mark.parametrize(("updates", "lines"), [(iid, 0), (non_iid, 1)])
def test_the_log_says_when_momentum_begins(updates, lines, caplog):
    run = Run()
    for round_ in range(4):
        run.play(updates(round_))
    assert caplog.text.count("momentum") == lines


@pytest.mark.parametrize(("common", "ratio"), [(3, 2), (0, 1)])
def test_reported_sizes_count_only_while_the_updates_agree(common, ratio):
    run = Run()
    run.play(iid(0) - iid(0).mean(axis=0) + common, [200] * 5 + [100] * 5)
    assert run.report.weights[1000] / run.report.weights[1009] == pytest.approx(ratio)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(12, 600)))
def test_no_history_takes_the_step_beyond_its_bound(seed):
    rng = np.random.default_rng(seed)
    m = int(rng.choice([*TRIMS][:-1]))
    t = TRIMS[m]
    sigma = seed % 3
    run = Run(connected=40 if seed % 2 else None)
    for round_ in range(6):
        claims = np.ceil(rng.lognormal(5, sigma, m))
        rows = (1 + non_iid(round_, m)) * np.sqrt(claims)[:, None]
        longest = np.linalg.norm(rows[t:], axis=1).max()
        rows[:t] = rows[t:].mean(axis=0) * rng.choice([1e-9, -1, 3, 1e3], (t, 1))
        claims[:t] = rng.choice([1, 1e9, 2**53], t)
        step = run.play(rows, claims)
        assert np.linalg.norm(step) <= (run.strategy.norm_bound(m) if sigma else 1) * longest * (1 + 1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(20, 600)))
def test_attackers_gain_a_bounded_weight_from_any_doubt_in_honest_nodes(seed):
    rng = np.random.default_rng(seed)
    m = int(rng.choice([*TRIMS]))
    t = TRIMS[m]

    class Doubting(Stage):
        name = "doubting"

        def __call__(self, survivors, state):
            return survivors.weighted({1000 + node: rng.lognormal(-9, 2) for node in range(t, m)}, self.name), state

    claims = np.ceil(rng.lognormal(5, 1, m))
    claims[:t] = 1e9
    step = Run(filters=[*default_defence(), Doubting()]).play(np.eye(m, D), claims)
    assert step[:t].sum() <= most_share(m) * step.sum()


def test_surplus_attackers_in_a_sample_are_held_near_the_median_norm():
    step = Run(connected=40).play(np.eye(10, D) * np.repeat([4, 1], [4, 6])[:, None])
    assert step[0] == pytest.approx(1.5 * step[9])


def test_a_node_that_trains_on_alone_keeps_the_last_radius():
    run = Run()
    run.play(np.eye(5, D))
    assert run.play(np.eye(5, D) * [[4], [0], [0], [0], [0]])[0] == pytest.approx(1 / 5)


def gain(updates, claims=None, **options):
    """Return how much further the model gets with `catch-up` than without."""
    distances = []
    for filters in (None, WITHOUT_MOMENTUM):
        run = Run(filters=filters, **options)
        for round_ in range(6):
            run.play(updates(round_, run.model["w"].numpy().ravel()), claims)
        distances.append(float(run.model["w"].norm()))
    return distances[0] / distances[1]


SKEWED = np.geomspace(10, 1000, 10)


@pytest.mark.slow
def test_non_iid_and_unequal_nodes_get_momentum_and_sampled_ones_most():
    def unequal(round_, w):
        return (iid(round_) - 0.4) * SKEWED[:, None] ** 0.25

    def agreeing_later(round_, w):
        updates = cancelling(round_) + 3 * (round_ > 0)
        return updates / np.linalg.norm(updates) * np.linalg.norm(cancelling(0))  # longer ones would look like momentum

    assert gain(lambda round_, w: cancelling(round_)) > 1.5
    assert gain(agreeing_later) > 1.1  # the first round has shown that they cancel
    assert gain(unequal, SKEWED, connected=40) > gain(unequal, SKEWED) > 1.5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("updates", "options"),
    [
        pytest.param(lambda round_, w: iid(round_), {}, id="iid"),
        pytest.param(lambda round_, w: 1 + non_iid(round_), {}, id="non-IID updates that agree"),
        pytest.param(lambda round_, w: 1 + non_iid(round_, 40), {}, id="many such"),
        pytest.param(lambda round_, w: w + non_iid(0), {"claims": SKEWED}, id="exact solver"),
        pytest.param(lambda round_, w: w + non_iid(round_), {"connected": 40}, id="sampled exact solver"),
        pytest.param(lambda round_, w: non_iid(round_), {"step": Momentum()}, id="optimiser"),
        pytest.param(lambda round_, w: non_iid(round_), {"trim": 0}, id="no defence"),
    ],
)
def test_other_runs_get_no_momentum(updates, options):
    assert gain(updates, **options) == 1


class Averaging(FedAvg):
    rate = 1

    def configure_train(self, server_round, arrays, config, grid):
        self.before = values(arrays)["w"]
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        mean = np.mean([values(reply.content["arrays"])["w"] for reply in replies], axis=0)
        return record({"w": self.before + self.rate * (mean - self.before)}), None


class Stepping(Averaging):
    rate = 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "array", "momentum"),
    [(FedAvg, "", True), (Averaging, "", True), (Stepping, "", False), (FedAvgM, "", False), (FedAvg, "bn.running_var", False)],
)
def test_an_apps_own_steps_and_running_statistics_get_no_momentum(kind, array, momentum):
    def fit(model, node, round_):
        return {name: w + (non_iid(round_)[node] if name == "w" else 1) for name, w in model.items()}

    def trained(filters):
        strategy = configured_strategy(kind(fraction_evaluate=0.0), {"robustcomp.strategy.filters": filters})
        model = {name: np.ones(D, np.float32) for name in ("w", array) if name}
        return Federation(fit, nodes=10).run(model, 3, strategy=strategy)["w"]

    assert np.array_equal(trained(DEFENCE), trained(WITHOUT_MOMENTUM)) != momentum


def test_momentum_moves_neither_frozen_weights_nor_what_a_later_stage_keeps():
    class Keep(Stage):
        name = "keep"

        def __call__(self, survivors, state):
            return survivors.scaled(np.full((10, 1), float(survivors.round_.number < 5)), self.name), state

    run = Run(filters=[*default_defence(), Keep()])
    for round_ in range(3):
        run.play(non_iid(round_))
    assert not run.play(non_iid(3) * (np.arange(D) > 9))[:10].any()
    assert not run.play(non_iid(4)).any()


def test_the_same_replies_give_another_sample_under_another_seed(monkeypatch):
    monkeypatch.setattr(outcome, "_FEW_DECODED", 0)
    runs = [Run(seed=seed) for seed in (0, 0, 1)]
    steps = [run.play(non_iid(0, m=60)) for run in runs]
    assert runs[0].report.spread == runs[1].report.spread != runs[2].report.spread
    assert not np.array_equal(steps[0], steps[2])


@pytest.mark.parametrize("stage", ["norm-limit", "array-limit", "comparison", "reputation", "catch-up"])
def test_a_damaged_state_is_refused(stage):
    run = Run()
    for round_ in range(2):
        run.play(non_iid(round_))
    key = f"robustcomp.stage.{stage}"
    for name, array in run.strategy.state()[key].items():
        for damaged in (np.stack([array.numpy()] * 2), array.numpy() + np.inf, array.numpy() * np.nan):
            state = run.strategy.state()
            state[key][name] = Array(np.asarray(damaged))
            with pytest.raises(ConfigurationError, match=f"state of '{stage}' must be"):
                run.strategy.restore(state)


def test_a_group_that_is_too_large_to_be_the_attackers_keeps_its_weight():
    rows = iid(0, 10)
    rows[:4] = rows[0]
    run = Run()
    run.play(rows)
    assert [*run.report.weights.values()] == pytest.approx([0.1] * 10, abs=0.01)


def test_attackers_cannot_spend_their_length_on_one_array():
    rows = np.tile(iid(0), 9)
    rows[:2, -1000:] *= 3
    assert survivors_of(rows).array_norms[:, 1].max() < 1.1 * np.linalg.norm(rows[2:, -1000:], axis=1).max()


def test_non_iid_nodes_get_wider_ranges_for_their_coordinates():
    assert survivors_of(np.tile(iid(0), 9), strict=True).coordinate_clipping.margin == 1
    assert survivors_of(np.tile(non_iid(0), 9), strict=True).coordinate_clipping.margin > 2


def test_a_trusted_node_is_no_witness():
    survivors = survivors_of(np.tile(iid(0), 9), roster={"partition-0": {"trusted": True}})
    assert sorted(survivors.directions.nodes) == sorted(survivors.round_.nodes)[1:]


def test_help_between_strikes_buys_little():
    survivors = survivors_of(np.tile(iid(0), 9))
    attacker = survivors.round_.nodes[0]
    state = {}
    for score in (50.0, -10.0):
        scored = replace(survivors, directions=replace(survivors.directions, hindsight={attacker: score}))
        weighted, state = Reputation(trim=2)(scored, state)
    assert weighted.weights[0] == 0
