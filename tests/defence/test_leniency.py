"""The default relaxes its limits where most nodes agree at first, and `strict` does not."""

from dataclasses import replace

import numpy as np
import pytest
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg

from flwr_robustcomp import Aggregator, ConfigurationError, Identity, RobustCompressed, TopK, configured_strategy
from flwr_robustcomp.defence.default import DEFENCE
from flwr_robustcomp.defence.survivors import OutsideScores, RelaxedLimits
from flwr_robustcomp.filters.vectors import MOST_SHARE
from flwr_robustcomp.stages import Reputation
from flwr_robustcomp.strategies.robust_compressed import default_filters
from tests.support.defended_runs import D, Run, converging, iid, spied, survivors_of
from tests.support.effort import effort
from tests.support.federation import Federation, noise
from tests.support.unit_rounds import TRIMS

STRICT = (
    DEFENCE.replace("+leniency", "")
    .replace("trigger-screen", "trigger-screen+input-screen")
    .replace("lookalikes", "lookalike-screen")
)


def with_agreement(cosine, round_=0, m=10):
    return np.sqrt(cosine) + np.sqrt(1 - cosine) * noise(round_, shape=(m, D))


def test_coordinates_are_clipped_only_where_the_updates_hardly_agree():
    assert survivors_of(np.tile(with_agreement(0.1), 9)).coordinate_clipping is not None
    assert survivors_of(np.tile(with_agreement(0.3), 9)).coordinate_clipping is None


@pytest.mark.parametrize(("cosine", "lenient"), [(0.1, False), (0.3, True)])
def test_the_log_says_once_whether_a_run_is_lenient(cosine, lenient, caplog):
    run = Run()
    for round_ in range(2):
        run.play(with_agreement(cosine, round_))
    assert caplog.text.count("lenient") == 1
    assert ("not lenient" in caplog.text) != lenient


@pytest.mark.parametrize("seed", range(effort(4, 100)))
def test_where_they_hardly_agree_the_default_takes_the_strict_steps(seed):
    default, strict = Aggregator(seed=0), Aggregator(strict=True, seed=0)
    for round_ in range(3):
        rows = np.tile(with_agreement(0.05 + 0.4 * round_, 10 * seed + round_), 9)
        rows[:2] *= np.random.default_rng(seed).uniform(-3, 3, (2, 1))
        np.testing.assert_array_equal(default(rows), strict(rows))


@pytest.mark.parametrize(("first", "later"), [(0.6, 0.0), (0.1, 0.9)])
def test_the_first_round_decides_even_across_checkpoints(first, later):
    filters, seen = spied()
    run = Run(filters=filters)
    for round_, cosine in enumerate([first, later, later, later]):
        run.play(with_agreement(cosine, round_))
        run.resume()
    assert seen == [first > later] * 4


@pytest.mark.parametrize(("first", "later"), [(0.9, 0.0), (0.0, 0.9)])
def test_one_bad_sample_does_not_decide(first, later):
    filters, seen = spied()
    run = Run(filters=filters, connected=40)
    for round_, cosine in enumerate([first, later, later, first, first]):
        run.play(with_agreement(cosine, round_))
    assert seen[2:] == [later > first] * 3


@pytest.mark.parametrize(
    ("array", "cosine", "lenient"), [("", 0.3, True), ("running_var", 0.3, False), ("running_var", 0.5, True)]
)
def test_running_statistics_need_more_agreement(array, cosine, lenient):
    def fit(model, node, round_):
        return {name: w + (with_agreement(cosine)[node] if name == "w" else 1) for name, w in model.items()}

    filters, seen = spied()
    strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), {"robustcomp.strategy.filters": filters})
    model = {"w": np.ones(D, np.float32)}
    if array:
        model[f"bn.{array}"] = np.ones(4, np.float32)
    Federation(fit, nodes=10).run(model, 1, strategy=strategy)
    assert seen == [lenient]


@pytest.mark.parametrize(("cosine", "scatter", "lenient"), [(0.3, 0.0, True), (0.3, 0.6, False), (0.55, 0.4, True)])
def test_scattered_cosines_need_more_agreement(cosine, scatter, lenient):
    angles = np.linspace(0, 2 * np.pi, 20, endpoint=False)
    circle = np.c_[np.cos(angles), np.sin(angles)] @ noise(1, shape=(2, D))
    rows = np.sqrt(cosine) + np.sqrt(scatter) * circle + np.sqrt(1 - cosine - scatter) * noise(0, shape=(20, D))
    survivors = survivors_of(np.tile(rows, 9))
    assert survivors.directions.agreement > 0.2
    assert (RelaxedLimits in survivors.notes) == lenient


@pytest.mark.parametrize(("length", "options", "share"), [(1.5, {}, 1), (4, {}, 0.75), (4, {"strict": True}, 0.25)])
def test_a_clipped_update_regains_up_to_three_times_its_weight(length, options, share):
    rows = iid(0, 5)
    rows /= np.linalg.norm(rows, axis=1, keepdims=True)
    rows[0] *= length
    run = Run(**options)
    run.play(rows)
    assert run.shares[0] == pytest.approx(share, rel=1e-4)
    assert (1000 in run.report.filtered) == (share < 0.5)


@pytest.mark.parametrize("seed", range(effort(10, 300)))
def test_long_attackers_stay_within_the_bounds_on_weight_and_norm(seed):
    rng = np.random.default_rng(seed)
    m = int(rng.choice([*TRIMS][:-1]))
    t = TRIMS[m]
    rows = with_agreement(0.9, seed, m)
    longest = np.linalg.norm(rows[t:], axis=1).max()
    rows[:t] *= rng.choice([2, 4, 50], (t, 1))
    run = Run()
    assert np.linalg.norm(run.play(rows)) <= longest * (1 + 1e-4)
    assert t / m < sum(run.report.weights[1000 + node] for node in range(t)) <= MOST_SHARE + 1e-6


@pytest.mark.parametrize(
    ("factor", "own_way", "options", "stage"),
    [
        (12, False, {}, "norm-limit"),
        (12, True, {}, "length-screen"),
        (-12, False, {}, "length-screen"),
        (200, False, {}, "length-screen"),
        (12, False, {"strict": True}, "length-screen"),
        (12, False, {"length_screen": 5}, "length-screen"),
        (12, False, {"filters": "leniency"}, "length-screen"),
    ],
)
def test_a_site_with_more_epochs_is_clipped_and_other_long_updates_are_dropped(factor, own_way, options, stage):
    rows = iid(0, 4)
    rows[0] = factor * (rows[0] - 0.7 * own_way)
    run = Run(**options)
    run.play(rows)
    assert run.report.filtered[1000].filter == stage
    assert (run.shares[0] > 0) == (stage == "norm-limit")


@pytest.mark.parametrize("seed", range(effort(8, 200)))
def test_overlong_updates_vouch_for_neither_the_direction_nor_the_length_of_each_other(seed):
    rng = np.random.default_rng(seed)
    m = int(rng.choice([5, 7, 10, 40]))
    faulty = (m - 1) // 2
    rows = with_agreement(rng.uniform(0.3, 0.9), seed, m)
    factor = rng.uniform(8, 80)

    shared_bug = Run()
    shared_bug.play(np.vstack([np.tile(factor * rng.normal(size=D), (faulty, 1)), rows[faulty:]]))
    assert {shared_bug.report.filtered[1000 + node].filter for node in range(faulty)} == {"length-screen"}

    step = Run().play(np.vstack([factor * rows[:faulty], rows[faulty:]]))
    assert np.linalg.norm(step) <= np.linalg.norm(rows, axis=1).max() * (1 + 1e-4)


@pytest.mark.parametrize(
    ("m", "idle", "options", "weight"),
    [
        (3, 1, {}, 1 / 7),
        (10, 2, {}, 1 / 26),
        (10, 3, {}, 1 / 10),
        (3, 1, {"strict": True}, 1 / 3),
        (3, 1, {"weighting": "examples"}, 1 / 3),
    ],
)
def test_up_to_t_sites_that_do_not_train_keep_a_third_of_their_weight(m, idle, options, weight):
    rows = np.ones((m, D))
    rows[:idle] = 0
    assert Run(**options).play(rows) == pytest.approx(1 - idle * weight, rel=1e-4)


def test_a_site_that_does_not_train_shields_no_attacker():
    rows = iid(0, 6)
    rows[0] = 0
    rows[1] *= -1
    run = Run()
    run.play(rows)
    assert run.shares[1] == 0


def variance_after(variances, reversing=(), **options):
    """Return the running variance after one round of agreeing sites, which each send a row of ``variances``."""
    variances = np.array(variances, np.float32).reshape(len(variances), -1)
    rows = with_agreement(0.9, m=len(variances)).astype(np.float32)
    rows[[*reversing]] *= -1
    mask = np.array([0, -np.inf], np.float32)

    def fit(model, node, round_):
        return {**model, "w": model["w"] + rows[node], "bn.running_var": variances[node]}

    config = {f"robustcomp.strategy.{key}": value for key, value in options.items()}
    strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), config)
    model = {"w": np.ones(D, np.float32), "bn.running_var": np.ones_like(variances[0]), "mask.running_mean": mask}
    model = Federation(fit, nodes=len(variances)).run(model, 1, strategy=strategy)
    np.testing.assert_array_equal(model["mask.running_mean"], mask)
    return model["bn.running_var"]


@pytest.mark.parametrize(
    ("last", "options", "variance"), [(16, {}, 12.4), (90, {}, 13), (90, {"strict": True}, 12), (90, {"reversing": [4]}, 11.5)]
)
def test_running_statistics_move_towards_the_mean_of_the_kept_sites(last, options, variance):
    assert variance_after([10, 11, 12, 13, last], **options) == pytest.approx(variance, abs=0.01)


@pytest.mark.parametrize("seed", range(effort(8, 200)))
def test_t_attackers_leave_statistics_in_the_honest_range_and_any_minority_near_it(seed):
    rng = np.random.default_rng(seed)
    m = int(rng.choice([*TRIMS][:-1]))
    for attackers, factor in ((TRIMS[m], 1.0), ((m - 1) // 2, 2.0)):
        variances = rng.lognormal(0, rng.uniform(0.01, 2, 200), (m, 200))
        variances[:attackers] *= rng.choice([-1e6, 0, 0.5, 2, 1e6], 200)
        lowest = variances[attackers:].min(axis=0)
        highest = variances[attackers:].max(axis=0)
        after = variance_after(variances)
        assert (after >= np.maximum(lowest / factor, 2 * lowest - highest) * (1 - 1e-5)).all()
        assert (after <= np.minimum(highest * factor, 2 * highest - lowest) * (1 + 1e-5)).all()


@pytest.mark.slow
@pytest.mark.parametrize(("opposition", "options", "kept"), [(0.5, {}, True), (3, {}, False), (0.5, {"strict": True}, False)])
def test_a_site_keeps_its_weight_while_convergence_explains_its_opposition(opposition, options, kept):
    run = Run(**options)
    for round_ in range(25):
        run.play(converging(opposition, round_))
    assert (run.shares[0] > 0.5) == kept


@pytest.mark.parametrize(("at_first", "kept"), [(0.5, True), (3, False)])
def test_a_site_that_began_like_the_others_has_no_excuse_even_across_checkpoints(at_first, kept):
    run = Run()
    for round_ in range(10):
        run.play(converging(0.5, round_, at_first))
        run.resume()
    assert (run.shares[0] > 0.5) == kept


def test_a_mild_past_excuses_no_strike():
    run = Run()
    for round_ in range(8):
        run.play(converging(0.5 if round_ < 7 else 5, round_))
    assert run.shares[0] == 0


@pytest.mark.slow
def test_mild_opposition_does_not_repair_a_standing():
    run = Run()
    for round_ in range(60):
        rows = converging(0.5, round_)
        if round_ < 5:
            rows[0] -= 4
        run.play(rows)
    assert run.shares[0] == 0


@pytest.mark.parametrize(("score", "kept"), [(0.0, True), (-4.0, False)])
def test_a_root_alone_decides_the_standing_of_an_excused_site(score, kept):
    survivors = survivors_of(np.tile(with_agreement(0.9, m=5), 9))
    directions = replace(survivors.directions, hindsight={1000: -10.0}, differing={1000})
    state = {}
    for root_score in [-8.0, *[score] * 20]:
        judged = replace(survivors, directions=directions).with_note(OutsideScores({1000: root_score}))
        weighted, state = Reputation(1)(judged, state)
    assert (weighted.by_node(weighted.stage_shares)[1000] > 0.5) == kept


@pytest.mark.parametrize(("compressor", "root"), [(Identity(), None), (TopK(ratio=0.01), None), (Identity(), print)])
def test_strict_lacks_leniency_and_screens_inputs(compressor, root):
    strategy = RobustCompressed(compressor=compressor, root=root, strict=True)
    default = default_filters([compressor], rooted=root is not None).split("+")
    screens = {"trigger-screen": ["trigger-screen", "input-screen"], "lookalikes": ["lookalike-screen"], "leniency": []}
    assert "leniency" in default
    assert [stage.name for stage in strategy.defence_stages] == [form for name in default for form in screens.get(name, [name])]


@pytest.mark.parametrize(("before", "after", "chain"), [(False, False, DEFENCE), (False, True, STRICT), (True, False, STRICT)])
def test_a_resumed_run_can_become_strict_and_then_stays_so(before, after, chain):
    run = Run(strict=before)
    run.play(iid(0))
    run.options["strict"] = after
    run.resume()
    assert "+".join(stage.name for stage in run.strategy.defence_stages) == chain


@pytest.mark.parametrize("table", [{"filters": DEFENCE}, {"filters": "multi-krum"}, {"rule": "median"}, {"name": "byz-ef21"}])
def test_strict_is_refused_where_it_would_do_nothing(table):
    config = {f"robustcomp.strategy.{key}": value for key, value in (table | {"strict": True}).items()}
    with pytest.raises(ConfigurationError, match="strict"):
        configured_strategy(FedAvg(), config)


def test_strict_is_refused_under_differential_privacy():
    private = DifferentialPrivacyServerSideFixedClipping(FedAvg(), 1.0, 1.0, 5)
    with pytest.raises(ConfigurationError, match="strict"):
        configured_strategy(private, {"robustcomp.strategy.strict": True})


@pytest.mark.parametrize("value", ["false", 1, None])
def test_strict_must_be_a_boolean(value):
    with pytest.raises(ConfigurationError, match=f"strict must be true or false, got {value!r}"):
        RobustCompressed(compressor=Identity(), strict=value)


@pytest.mark.parametrize(("key", "value"), [("strict", False), ("memory", 0), ("stages.leniency", False)])
def test_a_setting_that_changes_nothing_is_allowed_under_differential_privacy(key, value):
    private = DifferentialPrivacyServerSideFixedClipping(FedAvg(), 1.0, 1.0, 5)
    assert not configured_strategy(private, {f"robustcomp.strategy.{key}": value}).defence_stages
