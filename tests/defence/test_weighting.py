"""Rounds with a roster or reported sizes, and the warnings without one."""

import numpy as np
import pytest

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.filters.vectors import weight_budget
from tests.support.effort import effort
from tests.support.rounds import ask, moved
from tests.support.weighted_rounds import FIRST, SIZES, D, mean_of, replies_of, similar, step_of, strategy_of, warnings_in


@pytest.mark.parametrize("exponent", [0, 0.5, 1])
def test_honest_nodes_get_fedavg_however_length_grows_with_size(exponent):
    rows = similar(7) * SIZES[:, None] ** exponent
    assert step_of(strategy_of(SIZES), rows, claims=SIZES[::-1]) == mean_of(rows, SIZES)
    assert step_of(strategy_of(weighting="examples"), rows, claims=SIZES) == mean_of(rows, SIZES)


@pytest.mark.parametrize("exponent", [0, 0.5, 1])
@pytest.mark.parametrize(("factor", "cause"), [(1000, "length-screen"), (4, "norm-limit"), (-1, "reputation")])
def test_an_update_is_judged_against_its_size(exponent, factor, cause):
    strategy, rows = strategy_of(SIZES), similar(7) * SIZES[:, None] ** exponent
    rows[1] *= factor
    step_of(strategy, rows)
    verdict = strategy.reports[-1].filtered[FIRST + 1]
    assert verdict.filter == cause
    assert (verdict.length, verdict.share) == pytest.approx((abs(factor), 1.5 / 4 if factor == 4 else 0), rel=0.1)
    assert cause != "directions" or verdict.distance > 5


@pytest.mark.parametrize("factor", [-1, -10, 200])
def test_a_node_that_is_heavy_only_within_its_round_is_still_dropped(factor):
    strategy, rows = strategy_of(SIZES), similar(7)
    rows[1] *= factor
    moved(strategy, replies_of(strategy, rows)[1:])  # half of what came, 13 % of the federation
    assert list(strategy.reports[-1].trimmed) == [FIRST + 1]


def test_trim_zero_drops_nothing_unless_a_screen_is_set():
    rows = similar(7)
    rows[0] *= 1e6
    assert step_of(strategy_of(trim=0, weighting="examples"), rows, SIZES[::-1]) == mean_of(rows, SIZES[::-1])
    assert step_of(strategy_of(trim=0), rows) == mean_of(rows)
    assert step_of(strategy_of(trim=0, length_screen=5), rows) == mean_of(rows[1:])


def test_a_trusted_outlier_counts_whole_and_hides_no_other():
    rows = similar(5)
    rows[0] *= -50
    rows[1] *= -1
    assert step_of(strategy_of([10] * 5, trusted=[0]), rows) == mean_of(rows[[0, 2, 3, 4]])


@pytest.mark.parametrize("filters", ["norm", "multi-krum", "geometric-median", "bucketing+norm-clipping"])
def test_trust_holds_under_other_filters_but_not_for_malformed_replies(filters):
    strategy, rows = strategy_of([10] * 9, trusted=[0, 1], filters=filters, trim=1), similar(9)
    rows[0] *= -50
    replies = replies_of(strategy, rows)
    replies[1].content["arrays"].clear()
    moved(strategy, replies)
    report = strategy.reports[-1]
    assert (report.survived[FIRST], report.rejected[0].node_id) == (1, FIRST + 1)


def test_an_unlisted_node_weighs_as_the_smallest_and_is_named_once(caplog):
    strategy, rows = strategy_of([50, 20], trim=0), similar(3)
    for _ in range(2):
        assert step_of(strategy, rows, [1, 1, 10**9]) == mean_of(rows, [50, 20, 20])
    assert ["partition-2" in line for line in warnings_in(caplog)] == [True]
    assert step_of(strategy_of([50, 20], trim=0, weighting="examples"), rows, [1, 1, 7]) == mean_of(rows, [50, 20, 7])


def test_zero_examples_abstain_whether_declared_or_reported():
    strategy, rows = strategy_of([0, 9, 9, 9, 9]), similar(5)
    assert step_of(strategy, rows, [9, 0, 9, 9, 9]) == mean_of(rows[2:])
    assert (strategy.reports[-1].abstained, strategy.reports[-1].trimmed) == ((FIRST, FIRST + 1), {})


@pytest.mark.parametrize("trusted", [(), (0,)])
def test_a_node_too_heavy_for_the_guarantee_is_named_before_it_trains(trusted, caplog):
    ask(strategy_of(SIZES, trusted), 7)
    assert [f"site 0 [{FIRST}] (74%)" in line for line in warnings_in(caplog)] == ([] if trusted else [True])


@pytest.mark.parametrize(
    ("claims", "factor", "named", "key", "rounds"),
    [(SIZES, 1, "(74%)", "weighting", [3, 5]), ([9] * 7, 4, "has looked unusual", "roster", [3])],
)
def test_a_loss_is_warned_of_once_even_across_checkpoints(claims, factor, named, key, rounds):
    rows, state, warned = similar(7), strategy_of(strict=True).state(), {}
    rows[0] *= factor
    for round_ in range(1, 8):
        (strategy := strategy_of(strict=True)).restore(state)
        step_of(strategy, rows, claims)
        state = strategy.state()
        if warning := strategy.reports[-1].roster_warning:
            warned[round_] = warning
    assert list(warned) == rounds and all(f"partition-0 [{FIRST}] {named}" in warning for warning in warned.values())
    assert [round_ for round_ in rounds if f"strategy.{key} = " in warned[round_]] == rounds[-1:]
    assert (f"{claims[0]:,} examples" in warned[3]) == (key == "weighting")


def test_a_rule_that_cannot_weight_is_refused():
    with pytest.raises(ConfigurationError, match="rule must be mean"):
        strategy_of(SIZES, rule="median")


def check_guarantee(seed):
    """Hold a random round to the guarantee of docs/reference/threat-model.md; return whether its premise held."""
    rng = np.random.default_rng(seed)
    m = int(rng.integers(3, 13))
    sizes = np.ceil(rng.lognormal(5, rng.uniform(0.1, 2), m)).astype(int)
    trim = 1 if m == 6 else trim_of(0.2, m)  # the default rounds down where it would reach a third
    shares, budget = sizes / sizes.sum(), weight_budget(trim / m, sizes)
    byzantine = []
    for node in np.argsort(sizes) if seed % 2 else rng.permutation(m):
        if 2 * (len(byzantine) + 1) < m and shares[[*byzantine, node]].sum() <= budget:
            byzantine.append(node)
    honest = np.delete(np.arange(m), byzantine)
    rows = (1 + rng.lognormal(0, 1) * rng.standard_normal((m, D))) * sizes[:, None] ** rng.choice([0, 0.5, 1])
    rows[byzantine] *= rng.choice([0, 1e-3, -1, 1.45, 4, 4, 1e6, 1e6], (len(byzantine), 1))
    strategy = strategy_of(sizes, trusted=honest[: rng.integers(3)])
    step = step_of(strategy, rows)
    report = strategy.reports[-1]
    if any(verdict.filter == "length-screen" and node - FIRST in honest for node, verdict in report.filtered.items()):
        return False
    norms, survived = np.linalg.norm(rows, axis=1), np.array(list(report.survived.values()))
    kept = shares[survived > 0].sum()
    assert kept >= 1 - budget - 1e-9
    explained = (norms[honest] * np.maximum(1, sizes[:, None] / sizes[honest])).max(axis=1)
    assert (survived * norms <= 1.5001 * explained).all()
    pull = np.linalg.norm(step - (survived * shares / kept)[honest] @ rows[honest])
    assert pull <= 1.5 * shares[byzantine] @ explained[byzantine] / (1 - budget) + 1e-5 * norms[honest].max()
    return True


@pytest.mark.slow
def test_no_counterexample_to_the_guarantee_by_weight():
    cases = effort(90, 300)
    assert sum(map(check_guarantee, range(cases))) > cases * 5 / 6


@pytest.mark.parametrize("sizes", [[288, 288, 287, 287, 287], [115, 100, 100, 95, 90]])
def test_a_nearly_even_split_is_defended_at_its_largest_node_too(sizes):
    rows = 1 + 0.1 * np.random.default_rng(0).standard_normal((5, D))
    rows[0] *= -4
    even, uneven = (step_of(strategy_of(declared), rows).mean() for declared in ([100] * 5, sizes))
    assert even > 0.4
    assert uneven == pytest.approx(even, abs=0.1)
