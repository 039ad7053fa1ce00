"""What a release pickled loads whole, and works as it did."""

import copy
import dataclasses
import pickle

import pytest

from flwr_robustcomp import RobustCompressed, Sign
from flwr_robustcomp.simulations import Scenario, run_scenario
from tests.releases import objects
from tests.releases.conftest import for_every

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def load(folder, name):
    return pickle.loads((folder / f"{name}.pickle").read_bytes())


@pytest.mark.slow
@for_every("kept")
def test_every_loaded_object_has_the_attributes_of_a_new_one(kept, tmp_path):
    """A new attribute needs a default in its class, or an entry in `_compat.pickles.UPGRADES`."""
    builders, missing = objects.builders(), set()
    for name in (path.stem for path in tmp_path.glob("*.pickle")):
        new = {type(part): objects.state_of(part) for part in objects.parts(builders[name.replace("used.", "new.")]())}
        for part in objects.parts(load(tmp_path, name)):
            fields = [field.name for field in dataclasses.fields(part)] if dataclasses.is_dataclass(part) else []
            wanted = {*fields, *new.get(type(part), ())}
            missing |= {f"{type(part).__name__}.{attribute}" for attribute in wanted if not hasattr(part, attribute)}
    assert not missing


@pytest.mark.slow
@for_every("kept")
def test_a_strategy_and_a_mod_train_to_the_model_that_they_did(kept, tmp_path):
    for name, model in kept.models.items():
        strategy, mod = load(tmp_path, name)
        assert objects.train(strategy, mod) == pytest.approx(model, rel=1e-4, abs=1e-4), name
        assert len(strategy.reports) == (4 if name.startswith("used.") else 2), name


@pytest.mark.slow
def test_a_checkpointed_strategy_trains(kept, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert objects.train(*load(tmp_path, "checkpointed")) == pytest.approx(kept.models["new.robust-compressed"], abs=1e-4)


def test_reports_keep_each_value_in_its_field(kept, tmp_path):
    for report, fields in zip(load(tmp_path, "reports"), kept.reports, strict=True):
        grown = ("rejected", "filtered")  # their entries have gained fields
        assert {name: repr(getattr(report, name)) for name in fields if name not in grown} == {
            name: text for name, text in fields.items() if name not in grown
        }
        assert report.rejected[0].reason == "error-reply" and report.metrics()
        assert dataclasses.replace(report) == report
        report.log()


@pytest.mark.slow
def test_scenarios_and_settings_work(kept, tmp_path):
    scenario = load(tmp_path, "scenario")
    assert Scenario.parse(scenario.model_dump()).key == scenario.key
    assert len(run_scenario(scenario)) == 3
    assert [cell.scenario.nodes for cell in load(tmp_path, "suite").cells()][:1] == [5]
    settings = load(tmp_path, "settings")
    assert settings.model_dump()["downlink"] == {"name": "dense"}
    assert objects.train(settings.make_strategy(), settings.make_mod())


def test_a_renamed_field_keeps_its_value(kept, tmp_path):
    assert load(tmp_path, "spectral").resume_slack == 2.0


class Slotted(RobustCompressed):
    __slots__ = ("note",)


def test_current_objects_are_copied_as_they_are():
    strategy = Slotted(compressor=Sign(), radius=2.0)
    strategy.note = "kept"
    assert vars(copy.copy(strategy)) == vars(strategy)
    loaded = pickle.loads(pickle.dumps(strategy))
    assert (loaded.note, loaded.radius, loaded.packing) == ("kept", 2.0, strategy.packing)


def test_a_strategy_that_has_trained_can_be_pickled():
    strategy, mod = objects.builders()["new.robust-compressed"]()
    objects.train(strategy, mod)
    assert pickle.loads(pickle.dumps(strategy)).reports == strategy.reports
