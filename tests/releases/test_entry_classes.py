"""Every way to build a server gives the models and reports that a release gave, also from its checkpoints."""

import json

import pytest
from flwr_robustcomp.strategies.defence.recorded_chain import CHAIN_OF_0_5, CHAIN_OF_0_6

from flwr_robustcomp import Checkpointed
from tests.releases import entries
from tests.releases.conftest import FILTERS_OF_V3, V2_TRIAL, V3, V5, V6, sample_since, sampled, unpack

CHAINS = {V3: FILTERS_OF_V3, V5: CHAIN_OF_0_5, V6: CHAIN_OF_0_6}

OLD_MEANS = ("old.fed-avg", "old.fed-avg-m", "old.fed-adam", "old.reading")

ROUNDING = {"rel": 1e-4, "abs": 1e-4}
"""Single precision, summed in another order."""

COMPRESSION = {"abs": 0.01}
"""A last bit can flip signs in the next round's two-bit code, which moves a projection of the large model by thousandths."""


@pytest.fixture(scope="module", params=sample_since(V2_TRIAL))
def release(request, tmp_path_factory):
    unpack(request.param, "entries", folder := tmp_path_factory.mktemp(request.param))
    return folder, json.loads((folder / "entries.json").read_text())


def noted(release, name, file=""):
    folder, results = release
    if name not in results or not (folder / file).exists():
        pytest.skip("the release could not do this")
    return results[name]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "chain"),
    sampled([pytest.param(name, chain, id=name) for name, chain in CHAINS.items()]),
    indirect=["release"],
)
@pytest.mark.parametrize("name", entries.ENTRIES)
def test_a_new_run_gives_what_a_release_gave_with_its_stages(release, chain, name, monkeypatch):
    config = entries.ENTRIES[name][0]
    if getattr(entries.build(name, entries.LARGE), "weighting", None) == "vouched" or name in OLD_MEANS:
        monkeypatch.setitem(config, "robustcomp.strategy.filters", chain)
    if config.get("robustcomp.compressor") is None:
        monkeypatch.setitem(config, "robustcomp.downlink.least_error", True)
        monkeypatch.setitem(config, "robustcomp.downlink.exact", chain == CHAINS[V3])
    expected = noted(release, name)
    strategy = entries.build(name, entries.LARGE)
    assert entries.run(name, strategy, entries.LARGE) == pytest.approx(expected["large"], **COMPRESSION)
    assert entries.counts(strategy) == expected["counts"]
    assert entries.run(name, entries.build(name, entries.SMALL), entries.SMALL) == pytest.approx(expected["small"], **ROUNDING)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in entries.ENTRIES if not name.startswith("old.")])
def test_a_checkpoint_ends_where_its_run_would_have_even_if_it_stops_again(release, name):
    expected = noted(release, name, name)
    for rounds in (entries.STOPPED + 1, entries.ROUNDS):
        model = entries.run(name, Checkpointed(entries.build(name, entries.SMALL), release[0] / name), entries.SMALL, rounds)
    assert model == pytest.approx(expected["small"], **ROUNDING)
