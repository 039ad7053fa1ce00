"""An `Aggregator` goes on exactly from its state dict, and a pickle holds nothing else."""

import copy
import io
import pickle
import pickletools

import numpy as np
import pytest
import torch

from flwr_robustcomp import Aggregator, ConfigurationError
from flwr_robustcomp.defence.stages import STAGES
from flwr_robustcomp.filters import FILTERS
from flwr_robustcomp.strategies.aggregator.aggregator import describe, rebuild
from tests.releases.aggregators import SHAPES, updates
from tests.releases.varied_aggregators import OPTIONS, Labelled, step

CASES = {name: options for name, options in OPTIONS.items() if name not in ("earlier", "opposition")} | {
    "strict": {"strict": True},
}


def _resumed(aggregate):
    resumed = Aggregator()
    resumed.load_state_dict(aggregate.state_dict())
    return resumed


def _trained(**options):
    aggregate = Aggregator(shapes=SHAPES, seed=0, **options)
    for round_ in (1, 2, 3):
        step("momentum", aggregate, round_)
    return aggregate


@pytest.mark.parametrize("name", CASES)
def test_a_run_that_resumes_in_every_round_takes_the_same_steps(name):
    plain = Aggregator(shapes=SHAPES, **CASES[name])
    resumed = plain
    for round_ in range(1, 9):
        resumed = _resumed(resumed)
        assert resumed.weights == plain.weights
        assert torch.equal(step(name, resumed, round_), step(name, plain, round_))


@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64, np.complex64])
@pytest.mark.parametrize("hostile_rows", [1, 6, 10])
def test_extreme_updates_leave_a_state_that_loads(dtype, hostile_rows):
    plain = Aggregator(shapes=SHAPES, momentum=True, strict=True, seed=0)
    limits = np.finfo(dtype)
    for round_, value in enumerate([limits.max, 0, np.nan, limits.tiny, np.sqrt(limits.max), 1], 1):
        rows = updates(round_).numpy().astype(dtype)
        rows[:hostile_rows] = value
        resumed = _resumed(plain)
        np.testing.assert_array_equal(resumed(rows), plain(rows))


def test_every_attribute_is_restored():
    blank = object.__new__(Aggregator)
    blank.__setstate__(Aggregator().__getstate__())
    assert vars(blank).keys() == vars(_trained()).keys()


@pytest.mark.parametrize("cls", [*FILTERS.values(), *STAGES.values()])
def test_every_part_is_stored_by_name(cls):
    described = describe(cls(1))
    assert described["name"] == cls.name
    assert rebuild(described) == cls(1)


@pytest.mark.parametrize("options", [{"momentum": True, "strict": True}, {"filters": "spectral+array-clipping"}])
def test_torch_loads_it_without_running_code(options):
    aggregate = _trained(**options)
    torch.save(aggregate.state_dict(), file := io.BytesIO())
    resumed = Aggregator()
    resumed.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    assert torch.equal(resumed(updates(4)), aggregate(updates(4)))


@pytest.mark.parametrize("removed", ["opposition", "profile", "groups"])
def test_the_default_stages_take_the_place_of_a_removed_filter(removed, caplog):
    state = _trained(filters="norm-clipping+array-clipping").state_dict() | {"version": 1, "unchanged_stages": None}
    gone = {"name": removed, "parameters": {"trim": 0.2}}
    state["filters"] += [gone, {"name": "over-time", "parameters": {"trim": 0.2, "filter": gone}}]
    aggregate = Aggregator()
    aggregate.load_state_dict(state)
    loaded = aggregate.state_dict()
    assert [filter_["name"] for filter_ in loaded["filters"]] == ["norm-clipping"]
    assert loaded["stages"] == Aggregator().state_dict()["stages"] + state["stages"]
    assert loaded["rounds"] == state["rounds"] and removed in caplog.text
    assert aggregate(updates(4)).any()
    with pytest.raises(ConfigurationError, match="default stages"):
        Aggregator(filters=f"norm-clipping+{removed}")


def test_a_pickle_names_only_the_public_class():
    texts = [argument for _, argument, _ in pickletools.genops(pickle.dumps(_trained())) if isinstance(argument, str)]
    assert [text for text in texts if "flwr" in text] == ["flwr_robustcomp:Aggregator"]


@pytest.mark.parametrize("cls", [Aggregator, Labelled])
@pytest.mark.parametrize("copier", [copy.copy, copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value))])
def test_a_copy_keeps_its_class_and_the_users_attributes(cls, copier):
    aggregate = cls(trim=1)
    aggregate.label = "changed"
    other = copier(aggregate)
    assert (type(other), other.label) == (cls, "changed")
    assert torch.equal(other(updates(1)), aggregate(updates(1)))


def test_other_settings_are_named(caplog):
    state = Aggregator(trim=2).state_dict()
    Aggregator(trim=2).load_state_dict(state)
    assert not caplog.records
    Aggregator(trim=3).load_state_dict(state)
    assert "trim" in caplog.text


@pytest.mark.parametrize(
    "spoil",
    [
        lambda state: None,
        lambda state: {"weight": torch.ones(1)},
        lambda state: state | {"version": 3},
        lambda state: {key: value for key, value in state.items() if key != "ids"},
        lambda state: state | {"stages": [{"name": "unknown", "parameters": {}}]},
    ],
)
def test_a_wrong_state_is_refused_and_changes_nothing(spoil):
    aggregate = _trained()
    before = dict(vars(aggregate))
    with pytest.raises(ConfigurationError):
        aggregate.load_state_dict(spoil(Aggregator().state_dict()))
    assert all(vars(aggregate)[name] is value for name, value in before.items())
