"""An `Aggregator` that a release pickled in the middle of a run goes on with what it had learnt."""

import json
import pickle

import pytest

from flwr_robustcomp import Aggregator
from tests.releases import aggregators
from tests.releases.conftest import V6, since, unpack

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.mark.parametrize("release", since(V6))
def test_it_takes_the_step_that_its_release_took(release, tmp_path):
    unpack(release, "aggregators", tmp_path)
    steps = json.loads((tmp_path / "steps.json").read_text())
    for name, step in steps.items():
        resumed = aggregators.next_step(pickle.loads((tmp_path / f"{name}.pickle").read_bytes()))
        assert resumed == pytest.approx(step, abs=1e-4), name
    forgetful = aggregators.next_step(Aggregator(shapes=aggregators.SHAPES, seed=0))
    assert forgetful != pytest.approx(steps["default"], abs=1e-2), "the step must depend on the pickled state"
