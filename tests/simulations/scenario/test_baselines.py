"""A baseline is the published rule alone and expects the attackers, while the default and an app's table are an app's."""

import pytest

from flwr_robustcomp import Settings
from flwr_robustcomp.component import flatten
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.migrations.defaults import scenario_settings
from flwr_robustcomp.migrations.records import upgraded_suite
from flwr_robustcomp.observers.records.schema import CellLine
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.attacks import ATTACKS
from flwr_robustcomp.simulations.records.caveats import caveats_of
from flwr_robustcomp.simulations.records.resolved import _pinned, as_begun, resolved
from flwr_robustcomp.simulations.scenario.scenario import ATTACK_ALIASES
from flwr_robustcomp.simulations.scenario.setup import client_mods, make_collusion, make_strategy, too_small_a_trim
from flwr_robustcomp.simulations.scenario.suite import Suite
from flwr_robustcomp.strategies import CompressedStrategy
from flwr_robustcomp.strategies.names import ALIASES, FILTER_RULES
from tests.support.optional import needs_byzfl

SMALL = {"nodes": 15, "rounds": 1, "problem": {"name": "least-squares", "samples": 150, "dimension": 4}}
ATTACKED = SMALL | {"byzantine": 2, "attack": {"name": "scaling", "factor": -1000.0}, "compressor": "identity"}
FILTERED = {"name": "robust-compressed", "filters": "geometric-median"}
COUNTING = ["krum", "multi-krum", "bulyan", "fed-trimmed-avg", "norm-threshold", "byz-ef21", "NNM+CWTM", FILTERED]


class Mine(CompressedStrategy):
    def __init__(self, trim=0, **options):
        super().__init__(**options)
        self.trim = trim

    def aggregate(self, round_, state):
        raise NotImplementedError


def expected_by(scenario):
    strategy = make_strategy(scenario)
    rule = getattr(strategy, "strategy", strategy)
    return max(
        getattr(rule, "trim", 0), getattr(rule, "num_malicious_nodes", 0), int(getattr(rule, "beta", 0) * scenario.asked)
    )


def suite_of(*strategies, **fields):
    return Suite.parse({"title": "T", "strategies": list(strategies), "base": SMALL} | fields)


@pytest.mark.parametrize("name", FILTER_RULES)
def test_every_filter_is_a_strategy_with_nothing_else(name):
    root = {"root_samples": 10} if name in ("fl-trust", "zeno") else {}
    scenario = Scenario.parse(ATTACKED | root | {"strategy": name})
    strategy = make_strategy(scenario)
    assert [filter_.name for filter_ in strategy.filters] == [name]
    assert (strategy.defence_stages, strategy.length_screen, strategy.weighting) == ((), None, "equal")
    assert not run_scenario(scenario)[1].get("skipped")


@pytest.mark.parametrize(
    ("settings", "dropped"),
    [({}, 0), ({"length_screen": 5}, 2), ({"length_screen": "auto"}, 2), ({"filters": "norm-limit"}, 2)],
)
def test_no_defence_drops_nothing_unless_the_scenario_asks(settings, dropped):
    strategy = {"name": "robust-compressed", "filters": ""} | settings
    assert len(run_scenario(Scenario.parse(ATTACKED | {"strategy": strategy}))[1]["trimmed"]) == dropped


@pytest.mark.parametrize(
    "strategy", [FILTERED, "RFA", "norm-threshold", "byz-ef21", pytest.param("byzfl", marks=needs_byzfl)], ids=str
)
def test_an_apps_table_keeps_its_screen_and_expects_a_fifth(strategy):
    table = {"strategy": strategy, "compressor": "identity"}
    in_app = Settings.from_run_config(flatten({"robustcomp": table})).make_strategy()
    in_scenario = make_strategy(Scenario.parse(SMALL | {"byzantine": 1, "robustcomp": table}))
    assert in_app.trim == in_scenario.trim == 0.2
    assert getattr(in_app, "length_screen", None) == getattr(in_scenario, "length_screen", None)
    assert bool(getattr(in_app, "length_screen", None)) == (strategy not in ("RFA", "norm-threshold"))


@pytest.mark.parametrize(
    ("name", "key", "value"), [("centred-clipping", "radius", 0.5), ("RFA", "iterations", 3), ("Bucketing+CWTM", "size", 3)]
)
def test_a_rules_own_parameter_reaches_its_filter(name, key, value):
    (given,) = suite_of({"name": name, key: value}).cells()
    swept, plain = suite_of(name, "FedAvg", sweep={f"strategy.{key}": [value]}).cells()
    assert given.scenario == swept.scenario
    assert not plain.scenario.strategy.params
    strategy = make_strategy(given.scenario)
    assert (getattr(strategy.filters[0], key), strategy.radius, strategy.length_screen) == (value, None, None)
    assert not run_scenario(given.scenario)[1].get("skipped")


def test_an_override_reaches_the_strategies_that_take_it(tmp_path):
    path = tmp_path / "suite.toml"
    path.write_text('title = "T"\nstrategies = ["FedAvg", "CWTM", { name = "RFA" }]\nbase = { nodes = 9, rounds = 1 }')
    cells = Suite.from_toml(path, {"strategy.trim": 2}).cells()
    assert [cell.scenario.strategy.params.get("trim") for cell in cells] == [None, 2, 2]


@needs_byzfl
def test_byzfls_rules_run_alone():
    assert make_strategy(Scenario.parse(ATTACKED | {"strategy": "byzfl"})).length_screen is None


@pytest.mark.parametrize(
    ("strategy", "label"),
    [
        ({"name": "RFA"}, "RFA"),
        ({"name": "RFA", "length_screen": 5}, "RFA + length screen"),
        ({"label": "mine", **FILTERED}, "mine"),
        ({"label": "mine", "robustcomp": {"strategy": FILTERED}}, "mine + length screen"),
        ({"label": "mine", "name": "robust-compressed", "filters": "multi-krum+array-limit"}, "mine + stages"),
        ({"label": "mine", "name": "robust-compressed", "rule": "median"}, "mine + default filters"),
        ({"name": "byz-ef21"}, "byz-ef21 + default filters"),
        ({"label": "mine", "robustcomp": {}}, "mine"),
    ],
    ids=str,
)
def test_a_label_says_what_runs_of_our_defence(strategy, label):
    assert [cell.group.strategy for cell in suite_of(strategy).cells()] == [label]


@pytest.mark.parametrize("strategy", [*COUNTING, f"{__name__}:Mine"], ids=str)
def test_a_rule_expects_the_attackers_also_in_the_run_without_them(strategy):
    cells = suite_of(strategy, byzantine=[0, 1, 2], compressors=["identity"]).cells()
    assert [expected_by(cell.scenario) for cell in cells] == [2, 1, 2]
    assert not any(too_small_a_trim(cell.scenario) for cell in cells)


def test_the_run_without_attack_follows_a_sweep_a_margin_a_sample_and_the_suites_own_number():
    told = {"name": "norm-threshold", "trim": "byzantine+1"}
    for fields, trim in (
        ({"sweep": {"byzantine": [0, 3]}}, 4),
        ({"byzantine": [0, 3], "base": SMALL | {"sampled": 5}}, 2),
        ({"byzantine": [0, 3], "expected_without_attack": 1}, 2),
    ):
        assert expected_by(suite_of(told, **fields).cells()[0].scenario) == trim


def test_a_rule_keeps_its_own_number_and_an_honest_majority():
    for strategy in ({"name": "krum", "num_malicious_nodes": 1}, {"name": "fed-trimmed-avg", "beta": 0.1}):
        assert expected_by(Scenario.parse(ATTACKED | {"strategy": strategy})) == 1
    outvoted = Scenario.parse(ATTACKED | {"byzantine": 9})
    assert expected_by(outvoted) == 7 and too_small_a_trim(outvoted)


@pytest.mark.parametrize("strategy", ["robust-compressed", {"name": "robust-compressed", "strict": True}], ids=str)
def test_naming_the_default_gives_the_two_lines(strategy):
    two_lines = Scenario.parse(SMALL | {"byzantine": 1, "robustcomp": {"strategy": strategy}})
    assert Scenario.parse(SMALL | {"byzantine": 1, "strategy": strategy}).key == two_lines.key
    suite = suite_of(strategy, byzantine=[1])
    for same in (suite, Suite.model_validate(suite.model_dump())):
        assert same.cells()[0].scenario.key == two_lines.key
    assert suite_of(strategy, compressors=["identity"]).cells()[0].scenario.compressor.name == "identity"


def test_the_fields_names_run_as_ours_and_stay_in_the_table():
    assert ATTACK_ALIASES.keys() <= ATTACKS.keys()
    for field, aliases in (("attack", ATTACK_ALIASES), ("strategy", ALIASES)):
        for name, others in aliases.items():
            assert {Scenario.parse({field: spelled}).key for spelled in (*others, others[0].lower())} == {
                Scenario.parse({field: name}).key
            }
    (cell,) = suite_of("NNM+CWTM", attacks=["ALIE"], byzantine=[2], sweep={"strategy.step_size": [0.5]}).cells()
    assert (cell.group.strategy, cell.group.attack, cell.scenario.attack.name) == ("NNM+CWTM", "ALIE", "little-is-enough")
    assert make_strategy(cell.scenario).step.step_size == 0.5


@pytest.mark.parametrize("strategy", ["CWTM+NNM", "NNM+", "NNM+bulyan", {"name": "RFA", "filters": "norm"}], ids=str)
def test_a_chain_that_is_no_rule_is_refused(strategy):
    with pytest.raises(ConfigurationError, match="strategy"):
        Scenario.parse({"strategy": strategy})


def test_a_recorded_suite_of_an_earlier_release_still_finds_its_runs():
    recorded = suite_of("multi-krum", "robust-compressed", byzantine=[0, 2], compressors=["l1-sign"]).model_dump()
    del recorded["expected_without_attack"]
    clean = [cell.scenario.key for cell in Suite.model_validate(upgraded_suite(recorded)).cells() if not cell.group.byzantine]
    written = [{"strategy": name, "compressor": "l1-sign"} for name in ("multi-krum", "robust-compressed")]
    assert clean == [Scenario.parse(SMALL | fields).key for fields in written]


def as_stored(scenario, field, **settings):
    """Return the settings that 0.10.0 stored, where "-" stands for a parameter that it lacked."""
    stored = resolved(scenario)
    stored[field] = {name: value for name, value in (stored[field] | settings).items() if value != "-"}
    return scenario_settings({"app": stored}, scenario.model_dump())


def test_a_checkpoint_of_an_earlier_release_goes_on_as_it_began():
    def resumed(fields, field, **settings):
        scenario = Scenario.parse(ATTACKED | fields)
        assert _pinned(scenario, resolved(scenario)) == scenario
        return _pinned(scenario, as_stored(scenario, field, **settings))

    assert make_strategy(resumed({"strategy": FILTERED}, "strategy", length_screen="auto", trim=0.2)).length_screen == 5
    assert expected_by(resumed({"strategy": "bulyan"}, "strategy", num_malicious_nodes=0)) == 0
    assert expected_by(resumed({"strategy": "norm-threshold"}, "strategy", trim="-")) == 0
    assert make_strategy(resumed({"strategy": "RLR"}, "strategy", threshold=0.5)).least_margin(10) == 5
    assert make_collusion(resumed({"attack": "fang-krum"}, "attack", opposes="-")).opposes == "mean"
    for attack in ("backdoor", "model-replacement"):
        mods = client_mods(resumed({"attack": attack, "problem": "digits"}, "attack", pattern="corner"))
        assert mods[-1].pattern_params == {"pattern": "corner"}


def test_a_checkpoint_of_a_rule_in_an_apps_table_is_found_under_its_former_fields(tmp_path):
    today = Scenario.parse(SMALL | {"robustcomp": {"strategy": FILTERED, "compressor": "identity"}})
    former = today.varied(strategy=FILTERED)
    run_scenario(former, checkpoint=tmp_path)
    assert as_begun(today, tmp_path) == former != today == as_begun(today, tmp_path / "new")


def test_a_recorded_baseline_that_ran_behind_the_screen_is_marked():
    scenario = Scenario.parse(ATTACKED | {"strategy": FILTERED})
    for screen, marks in (("auto", 1), (0, 0)):
        line = CellLine(cell=scenario.key, scenario={}, settings=as_stored(scenario, "strategy", length_screen=screen))
        assert len(caveats_of(scenario, line, [])) == marks
