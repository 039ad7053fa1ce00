"""AlignIns on updates whose scores are known."""

import math

import pytest
import torch

from flwr_robustcomp.compressors import Identity
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.filters.rules.alignment import model_cosines, near_median, sign_agreements
from flwr_robustcomp.strategies import AlignIns
from tests.support.rounds import SAMPLING, answers, moved

MODEL = {"w": torch.tensor([1.0, 0, 0, 0])}
USUAL = [[scale] * 4 for scale in (1, 2, 4, 8)]
ODD_COSINE = [100, 1, 1, 1]
ODD_SIGNS = [1, -1, -1, -1]


def round_of(rows, **options):
    strategy = AlignIns(compressor=Identity(), **options, **SAMPLING)
    return strategy, answers(strategy, list(torch.tensor(rows).float()), Identity(), model=MODEL)


@pytest.mark.parametrize("sign", [1, -1])
def test_outliers_are_dropped_and_the_rest_clipped_to_the_lower_median(sign):
    rows = [[sign * value for value in row] for row in [*USUAL, ODD_COSINE, ODD_SIGNS]]
    strategy, replies = round_of(rows, step_size=2.0)
    assert moved(strategy, replies, MODEL).tolist() == [sign * 2 * (1 + 2 + 2 + 2) / 4] * 4
    assert [verdict.filter for verdict in strategy.reports[-1].filtered.values()] == ["model-alignment", "sign-alignment"]


@pytest.mark.parametrize(("rows", "step"), [(USUAL, 1.75), (USUAL[:1], 1), ([[0] * 4] * 3, 0), ([*USUAL, [0] * 4], 1.75)])
def test_equal_scores_and_zero_updates_give_a_step(rows, step):
    assert moved(*round_of(rows), MODEL).tolist() == [step] * 4


@pytest.mark.parametrize(("odd", "radius"), [(ODD_COSINE, "cosine_radius"), ([0.5, 0.75**0.5, 0, 0], "sign_radius")])
def test_an_empty_selection_skips_the_round(odd, radius):
    strategy, replies = round_of([USUAL[0], odd], ratio=1.0, **{radius: 0.5})
    assert strategy.aggregate_train(1, replies)[0] is None
    assert strategy.reports[-1].skipped == "AlignIns dropped every update"


def test_cosines_hold_at_any_scale():
    updates = torch.tensor([[3e300, 4e300], [-3e-300, 4e-300], [0, 0]], dtype=torch.float64)
    assert model_cosines(updates, torch.tensor([2.0, 0])) == pytest.approx([0.6, -0.6, 0])
    assert model_cosines(updates, torch.zeros(2)) == [0, 0, 0]


def test_the_largest_coordinates_count_and_ties_share_their_places():
    updates = torch.tensor([[4.0, 3, -2, 1], [-9, 1, 3, 2], [5, -1, 1, 1]])
    assert sign_agreements(updates, 0.5) == pytest.approx([1, 1 / 2, (1 + 2 / 3) / 2])


def test_scores_are_measured_from_the_median_in_population_deviations():
    assert near_median([0, 0, 0, 1], 2.3) == [True, True, True, False]  # 4 / sqrt(3) = 2.309
    assert near_median([0.1, 0.7], 1.0) == [True, True]


@pytest.mark.parametrize(("name", "value"), [("cosine_radius", 0), ("sign_radius", math.nan), ("ratio", 1.5)])
def test_bad_options_are_refused(name, value):
    with pytest.raises(ConfigurationError, match=f"{name} must be .*, got {value}"):
        AlignIns(compressor=Identity(), **{name: value})
