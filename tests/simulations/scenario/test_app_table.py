"""An app's table ``robustcomp`` means the same in a scenario and in a suite."""

import pytest

from flwr_robustcomp import Settings
from flwr_robustcomp.component import flatten
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.apps.session import _with_settings
from flwr_robustcomp.simulations.scenario.setup import client_mods, make_strategy, server_settings
from flwr_robustcomp.simulations.scenario.suite import Suite

BASE = {"nodes": 6, "rounds": 2, "problem": {"name": "digits", "hidden": 4}}
TABLES = [
    {},
    {"bits": 1},
    {"bits": 0.25},
    {"bits": 0.25, "error-feedback": True},
    {"bits": "auto", "strategy": {"trim": 1, "strict": True}},
    {"bits": 4, "downlink": {"bits": 1}, "step": "momentum"},
    {"compressor": {"name": "drive", "unbiased_scale": False}, "granularity": "array"},
    {"strategy": "majority-vote"},
    {"strategy": {"stages": {"catch-up": False}}, "policy": {"quorum": 0.9, "patience": 0}, "arrivals": {"deadline": 60}},
]


def parts(strategy, mod):
    names = ("packing", "trim", "policy", "arrivals", "step", "defence_stages")
    server = [getattr(strategy, name, None) for name in names]
    return type(strategy), server, strategy.downlink_encoder.downlink, mod.packing, mod.error_feedback


@pytest.mark.parametrize("table", TABLES, ids=str)
def test_a_scenario_builds_what_the_app_builds(table):
    settings = Settings.from_run_config(flatten({"robustcomp": table}))
    expected = parts(settings.make_strategy(), settings.make_mod())
    scenario = Scenario.parse(BASE | {"robustcomp": table})
    assert parts(make_strategy(scenario), *client_mods(scenario)) == expected
    assert Scenario.from_run_config(scenario.to_run_config()).key == scenario.key
    in_an_app = Settings.from_run_config(_with_settings({}, server_settings(scenario)))
    assert parts(in_an_app.make_strategy(), in_an_app.make_mod()) == expected


@pytest.mark.parametrize("table", TABLES, ids=str)
def test_a_suite_has_the_same_runs_from_its_base_or_an_entry_and_after_it_is_stored(table):
    in_base = Suite.parse({"title": "T", "base": BASE | {"robustcomp": table}})
    in_entry = Suite.parse({"title": "T", "base": BASE | {"downlink": "replica"}, "strategies": [{"robustcomp": table}]})
    keys = {suite.cells()[0].scenario.key for suite in (in_base, in_entry, Suite.model_validate(in_entry.model_dump()))}
    assert keys == {Scenario.parse(BASE | {"robustcomp": table}).key}


def test_the_tables_deadline_ends_a_round_on_the_virtual_clock():
    scenario = Scenario.parse(BASE | {"node_seconds": [50, 20], "robustcomp": {"arrivals": {"deadline": 30}}})
    assert run_scenario(scenario)[1]["virtual_seconds"] == pytest.approx(30, abs=1)


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"robustcomp": {}, "compressor": "sign"}, "compressor"),
        ({"robustcomp": {"reply": "update"}}, "robustcomp.reply"),
        ({"robustcomp": {"trim": 1}}, "robustcomp.trim"),
        ({"robustcomp": {"bits": 7}}, "robustcomp.bits"),
        ({"robustcomp": 1}, "robustcomp"),
        ({"robustcomp": {"arrivals": {"asynchronous": False}}, "asynchronous": True}, "asynchronous"),
    ],
)
def test_what_a_scenario_cannot_follow_is_refused(fields, field):
    with pytest.raises(ConfigurationError, match=f"^{field} (must be|is no)"):
        Scenario.parse(fields)


@pytest.mark.parametrize(
    "fields",
    [{"base": {"robustcomp": {}}, "strategies": ["fed-avg"]}, {"strategies": [{"name": "fed-avg", "robustcomp": {}}]}],
)
def test_a_table_beside_another_strategy_is_refused(fields):
    with pytest.raises(ConfigurationError, match="robustcomp"):
        Suite.parse({"title": "T", **fields})
