"""An `Aggregator` that a release pickled in the middle of a run goes on with what it had learnt."""

import functools
import io
import json
import os
import pickle
import re
import subprocess
import sys

import numpy as np
import pytest
import torch

from flwr_robustcomp import Aggregator, ConfigurationError, Policy
from flwr_robustcomp.migrations import load_old_pickle
from flwr_robustcomp.migrations.unpickler import Placeholder, PlaceholderUnpickler
from tests.releases import aggregators, varied_aggregators
from tests.releases.conftest import HERE, RELEASES, V6, V7, unpack

OLD = RELEASES[RELEASES.index(V6) :][:5]
"""0.6.0 to 0.10.0, whose pickles hold the attributes themselves."""

DROPPED = {
    r"\._last_step": "only a sample of the last result, which is now needed whole; the next round keeps its own",
    r"\._facts\.(compressors|root|sees_dense|optimiser|plain_steps|sampled|roster|connected|remember|deviation)": (
        "the same in every Aggregator"
    ),
    r"\._(chain|strategy)\._?(strict|rule|sketch|default_filters|default_weighting|auto_screen)": (
        "the same in every Aggregator"
    ),
    r"\._chain\.former_(stages|leniency)": "today's stages take the place of the former ones",
    r"\._(chain|strategy)\._?unchanged_stages\.\d+\.\w+": "only whether one of them clips norms still counts",
    r".*\._states\.filters": "the nodes' agreement, which only the filter opposition read",
    r".*\._states\.sketch": "always empty",
    r"\._(chain|strategy)\._?stage_changes": "already applied to the stages",
    r"\._strategy\.(fraction_\w+|min_\w+|\w+_key|\w+_aggr_fn|_server|ledger|reports|_connected)": "it had no Flower run",
    r"\._strategy\.(radius|root|memory|step|roster)": "the same in every Aggregator",
    r"\._strategy\._before_round": "for repeating a round, which an Aggregator never does",
    r".*\.comparison\.1\.updates\.(layout|spans)": "the next round brings the model's layout",
    r".*\.comparison\.1\.updates\.payloads\.\d+\.0\.2": "an uncompressed payload has no scalars",
    r".*\.catch-up\.1\.0\.arrays\.\d+\._(folding|array|dtype|compute)": "the held entries are the whole, unfolded array",
}
"""The stored fields that the migration leaves out, by their path, with the reason."""


@pytest.fixture(scope="module")
def frozen(tmp_path_factory):
    folder = tmp_path_factory.mktemp("frozen")
    for release in RELEASES[RELEASES.index(V6) :]:
        unpack(release, "aggregators", folder / release)
    return folder


@pytest.fixture(scope="module")
def varied(tmp_path_factory):
    """Return a function that gives the folder of the `varied_aggregators` that a release's own code has written."""

    @functools.cache
    def write(release):
        unpack(release, "package", folder := tmp_path_factory.mktemp(release))
        names = ["subclass", "momentum", "sampled"] if release == V6 else [*varied_aggregators.OPTIONS]
        program = f"from tests.releases.varied_aggregators import write; write({names})"
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (folder, HERE.parents[1])))}
        subprocess.run([sys.executable, "-c", program], cwd=folder, env=environment, check=True)
        return folder

    return write


@pytest.mark.parametrize("release", RELEASES[RELEASES.index(V6) :])
def test_it_takes_the_step_that_its_release_took(release, frozen):
    steps = json.loads((frozen / release / "steps.json").read_text())
    for name, step in steps.items():
        path = frozen / release / f"{name}.pickle"
        aggregate = load_old_pickle(path) if release in OLD else pickle.loads(path.read_bytes())
        assert aggregators.next_step(aggregate) == pytest.approx(step, abs=1e-4), name
    forgetful = aggregators.next_step(Aggregator(shapes=aggregators.SHAPES, seed=0))
    assert forgetful != pytest.approx(steps["default"], abs=1e-2), "the step must depend on the pickled state"


@pytest.mark.parametrize("release", OLD)
def test_plain_unpickling_fails(release, frozen):
    for path in (frozen / release).glob("*.pickle"):
        with pytest.raises((ConfigurationError, ImportError, AttributeError)):
            pickle.loads(path.read_bytes())


def test_plain_unpickling_names_the_function_if_it_finds_every_class():
    with pytest.raises(ConfigurationError, match="load_old_pickle"):
        Aggregator().__setstate__(vars(Aggregator()))


def test_another_object_of_ours_is_refused(tmp_path):
    (path := tmp_path / "run.pickle").write_bytes(pickle.dumps({"policy": Policy()}))
    with pytest.raises(ConfigurationError, match="Policy"):
        load_old_pickle(path)


@pytest.mark.slow
@pytest.mark.parametrize("release", OLD)
def test_other_settings_and_own_classes_arrive_from_a_file_of_torch(release, varied):
    with_new_stages = {"earlier", "opposition"}
    if release == V7:  # today's leniency begins in that run
        with_new_stages.add("momentum")
    for path in varied(release).glob("*.pt"):
        if path.stem in with_new_stages:
            continue
        saved = load_old_pickle(path)
        step = varied_aggregators.step(path.stem, saved["aggregator"], aggregators.PICKLED_AFTER + 1)
        assert step.tolist() == pytest.approx(saved["step"].tolist(), abs=1e-4), path.stem
    labelled = load_old_pickle(varied(release) / "subclass.pickle")
    assert (type(labelled), labelled.label) == (varied_aggregators.Labelled, "mine")


@pytest.mark.slow
def test_earlier_stages_give_way_to_their_successors(varied, caplog):
    aggregate = load_old_pickle(varied(V7) / "earlier.pickle")
    names = [stage["name"] for stage in aggregate.state_dict()["stages"]]
    assert names == [*(stage["name"] for stage in Aggregator().state_dict()["stages"]), "array-clipping", "catch-up"]
    assert caplog.text.count("norm-limit for length-clipping") == 1
    aggregators.next_step(aggregate)
    assert sum(aggregate.weights.values()) > 0
    assert "leniency" not in caplog.text
    load_old_pickle(varied(V7) / "momentum.pickle")
    assert "leniency" in caplog.text


def _changed(value):
    """Return another value of the same kind."""
    if isinstance(value, bool):
        return not value
    if isinstance(value, np.ndarray | torch.Tensor | int | float):
        return 2 * value + 1
    if isinstance(value, str | bytes):
        return value[::-1] + value
    if isinstance(value, set | frozenset):
        return value | {"other" if all(isinstance(entry, str) for entry in value) else 99}
    return {"other": 1.0}


def _with_one_change(value, path=""):
    """Yield the path of each stored field, and a copy of ``value`` in which only that field differs."""
    if any(re.fullmatch(pattern, path) for pattern in DROPPED):
        yield path, "dropped"
    elif isinstance(value, Placeholder):
        attribute = "values" if value.state is None else "state"
        for inner_path, inner in _with_one_change(getattr(value, attribute), path):
            other = type(value)()
            vars(other).update(vars(value), **{attribute: inner})
            yield inner_path, other
    elif isinstance(value, dict) and value:
        for key in value.keys() - {"__pydantic_extra__", "__pydantic_fields_set__", "__pydantic_private__"}:
            for inner_path, inner in _with_one_change(value[key], f"{path}.{key}"):
                yield inner_path, value | {key: inner}
    elif isinstance(value, list | tuple) and value:
        for index, entry in enumerate(value):
            for inner_path, inner in _with_one_change(entry, f"{path}.{index}"):
                yield inner_path, type(value)([*value[:index], inner, *value[index + 1 :]])
    else:
        yield path, _changed(value)


def _fingerprint(value):
    if isinstance(value, dict):
        return {key: _fingerprint(entry) for key, entry in value.items()}
    if isinstance(value, list | tuple):
        return [_fingerprint(entry) for entry in value]
    if isinstance(value, np.ndarray | torch.Tensor):
        return value.tolist()
    return value


def _migrated(attributes):
    """Return the state dict of the aggregator that these attributes become; None if they are refused."""
    aggregate = Aggregator()
    try:
        aggregate.__setstate__(attributes)
        return _fingerprint(aggregate.state_dict())
    except (ConfigurationError, AttributeError, KeyError, TypeError, ValueError):
        return None


def _assert_every_field_arrives_or_is_dropped(path):
    """A field has arrived if a change in it changes the new state dict, or makes the stages refuse it."""
    attributes = PlaceholderUnpickler(io.BytesIO(path.read_bytes())).load().state
    holder = attributes.get("_chain", attributes.get("_strategy")).state
    holder["filters"] = tuple(load_old_pickle(path)._choice.filters)
    expected = _migrated(attributes)
    assert expected is not None
    for field, changed in _with_one_change(attributes):
        is_dropped = any(re.fullmatch(pattern, field) for pattern in DROPPED)
        assert (_migrated(changed) == expected) == is_dropped, f"{field} of {path.stem}"


@pytest.mark.slow
@pytest.mark.parametrize("release", OLD)
def test_every_stored_field_arrives_or_is_named_as_dropped(release, frozen, varied):
    others = [varied(release) / f"{name}.pickle" for name in ("momentum", "state dicts", "changed")]
    for path in [*(frozen / release).glob("*.pickle"), *filter(os.path.exists, others)]:
        _assert_every_field_arrives_or_is_dropped(path)
