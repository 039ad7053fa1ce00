"""A run that a release's own code began on the `uneven` federation goes on with today's."""

import numpy as np
import pytest

from tests.releases import stored, uneven
from tests.releases.conftest import BESIDE, PEERS, V2, V2_TRIAL, V3, V4, V5, V6, V9, V10

pytestmark = BESIDE

SAME, NEAR = 1e-5, 0.5
"""Distances between two models, as shares of the way that the release has moved. A run that does not go on is 2/3 off."""

DENSE, DRIVE = 'downlink = "dense"', 'compressor = "drive"'
TOP_K = 'compressor = { name = "top-k", ratio = 0.1 }'
MEDIAN = 'strategy.rule = "median"'
RECIPE = 'strategy.filters = "loose-clipping+directions+spectral"'
FAILING = {"failing": [[3], list(range(20))]}


@pytest.fixture(autouse=True)
def nodes_as_released(monkeypatch):
    """Released nodes marked no rows that only decay, so the server left their rounding noise in the model."""
    monkeypatch.setattr("flwr_robustcomp.clients.trained.decaying_slices", lambda before, after: {})


def case(name, release, lines=(), **options):
    return pytest.param(release, list(lines), options, id=f"{release}-{name}")


def then(side, lines, **options):
    return uneven.moved(side.call("train_uneven", "\n".join(lines), options))


def now(lines, **options):
    return uneven.moved(uneven.run(stored.run_config("\n".join(lines)), **options))


def distance(ours, theirs):
    return np.linalg.norm(ours - theirs) / np.linalg.norm(theirs)


@pytest.mark.parametrize(
    ("name", "lines", "options"),
    [
        *(case("default", name, faults=FAILING) for name in (*PEERS, V9, V6, V5, V4, V3, V2)),
        *(case("root", name, root=0.4) for name in (*PEERS, V6, V5)),
        *(case("optimiser", name, [DENSE], strategy="FedAdam") for name in (*PEERS, V4, V3)),
        *(case("own mean", name, strategy="Reading") for name in (*PEERS, V3)),
        *(case("privacy", name, strategy="private") for name in (V4, V3)),
        *(case("own filters", name, [RECIPE, DRIVE, DENSE]) for name in (V9, V5, V3)),
        case("sampling", V5, [DENSE], strategy="Sampling"),
        case("sparse", V5, [DENSE, TOP_K]),
        case("rule", V3, strategy="MultiKrum"),
        case("drive", V3, [DRIVE], faults=FAILING),
        case("rule", V2_TRIAL, strategy="FedMedian"),
    ],
)
def test_a_checkpoint_ends_at_or_near_the_releases_model_even_if_it_stops_again(running, name, lines, options, tmp_path):
    then(running(name), lines, rounds=1, checkpoint=str(tmp_path), **options)
    for rounds in (2, 3):
        resumed = now(lines, rounds=rounds, checkpoint=tmp_path, **options)
    found = distance(resumed, then(running(name), lines, rounds=3, **options))
    assert found < (SAME if name in PEERS or RECIPE in lines else NEAR)


def test_the_upgrade_step_keeps_the_filters_before_a_rule(running):
    former = then(running(V10), [MEDIAN, DENSE])
    assert distance(now([MEDIAN, DENSE, RECIPE]), former) < SAME < distance(now([MEDIAN, DENSE]), former)
