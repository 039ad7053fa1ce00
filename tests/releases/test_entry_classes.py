"""Every way to build a server resumes a checkpoint of a release, and ends with its model unless its defaults have changed."""

import json
import shutil

import pytest

from flwr_robustcomp import Checkpointed
from tests.releases import entries
from tests.releases.conftest import PEERS, V2_TRIAL, sample_since, unpack

ROUNDING = {"rel": 1e-4, "abs": 1e-4}
"""Single precision, summed in another order."""

WITH_DRIVE = ("robust-compressed", "norm-threshold", "decompressed")
"""The releases rotated their frozen array too, and masked it. So these go on with other rounding noise."""


@pytest.fixture(scope="module", params=sample_since(V2_TRIAL))
def release(request, tmp_path_factory):
    unpack(request.param, "entries", folder := tmp_path_factory.mktemp(request.param))
    return folder, json.loads((folder / "entries.json").read_text()), request.param


def noted(release, name, file=""):
    folder, results, _ = release
    if name not in results or not (folder / file).exists():
        pytest.skip("the release could not do this")
    return results[name]


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in entries.ENTRIES if not name.startswith("old.")])
def test_a_checkpoint_ends_where_its_run_would_have_even_if_it_stops_again(release, name, tmp_path):
    expected = noted(release, name, name)
    untouched = shutil.copytree(release[0] / name, tmp_path / name)
    for rounds in (entries.STOPPED + 1, entries.ROUNDS):
        strategy = entries.build(name, entries.SMALL)
        model = entries.run(name, Checkpointed(strategy, release[0] / name), entries.SMALL, rounds)
    assert [report.round_ for report in strategy.reports if not report.skipped] == [entries.ROUNDS]
    if name in WITH_DRIVE:
        at_once = entries.run(name, Checkpointed(entries.build(name, entries.SMALL), untouched), entries.SMALL, entries.ROUNDS)
        assert model == pytest.approx(at_once, **ROUNDING)
    elif release[2] in PEERS:  # earlier runs go on with other stages or another compressor
        assert model == pytest.approx(expected["small"], **ROUNDING)
