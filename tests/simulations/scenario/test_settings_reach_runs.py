"""Every accepted setting reaches the run, or the user is told."""

import random

import pytest

from flwr_robustcomp.cli.console import assignments
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.problems.models import MODELS, ModelSpec, make_model
from flwr_robustcomp.simulations.scenario.suite import Suite, SuiteStrategy
from flwr_robustcomp.simulations.scenario.unused import unused_settings
from tests.support.command_line import caller
from tests.support.effort import effort

SETTINGS = {
    "problem": '{ name = "least-squares", samples = 48, dimension = 7 }',
    "nodes": "6",
    "byzantine": "2",
    "expected_attackers": "3",
    "attack": '"sign-flip"',
    "adversary": '"arbitrary"',
    "compressor": '"drive"',
    "error_feedback": "true",
    "client_momentum": "0.9",
    "double_momentum": "true",
    "page_probability": "0.1",
    "privacy": '{ name = "local", epsilon = 8.0, clipping_norm = 1.0, delta = 1e-5 }',
    "root_samples": "9",
    "root_epochs": "3",
    "granularity": '"array"',
    "downlink": '"replica"',
    "sampled": "5",
    "strategy": '"fed-trimmed-avg"',
    "step": '"adam"',
    "policy": "{ quorum = 1.0 }",
    "arrivals": "{ deadline = 3.0 }",
    "rounds": "3",
    "seed": "7",
    "asynchronous": "true",
    "node_seconds": "[6, 1.5]",
    "node_mbit": "2",
}
"""A value other than the default for every field but ``app``, which replaces the problem."""

VALUES = assignments("set", [f"{field}={value}" for field, value in SETTINGS.items()])
LISTS = 'seeds = [1, 2]\nbyzantine = [0, 1]\nattacks = ["zero", "scaling"]\nstrategies = ["krum", "norm-threshold"]\n'


@pytest.fixture
def load(tmp_path):
    def load(text, *changes):
        (tmp_path / "suite.toml").write_text(f'title = "T"\n{text}')
        return Suite.from_toml(tmp_path / "suite.toml", assignments("set", changes))

    return load


def test_every_field_of_the_base_reaches_the_cell(load):
    expected = Scenario.parse(VALUES)
    assert all(getattr(expected, field) != default for field, default in Scenario() if field != "app")
    suite = load("[base]\n" + "\n".join(f"{field} = {value}" for field, value in SETTINGS.items()))
    for same in (suite, Suite(title="T", base=VALUES), Suite.parse(suite.model_dump())):
        assert [cell.scenario for cell in same.cells()] == [expected]


@pytest.mark.parametrize("prefix", ["", "base."])
@pytest.mark.parametrize("text", [LISTS, 'base = { seed = 1, attack = "zero", strategy = "krum" }'])
def test_every_field_on_the_command_line_reaches_the_cell(load, text, prefix):
    suite = load(text, *(f"{prefix}{field}={value}" for field, value in SETTINGS.items()))
    assert [cell.scenario for cell in suite.cells()] == [Scenario.parse(VALUES)]


def test_every_field_of_a_strategy_reaches_the_cell():
    fields = {field: VALUES[field] for field in SuiteStrategy.model_fields.keys() - {"name", "label"}}
    (cell,) = Suite.parse({"title": "T", "strategies": [{"name": "krum", **fields}]}).cells()
    assert cell.scenario == Scenario.parse({"strategy": "krum", **fields})


def test_a_run_config_may_have_dashes():
    scenario = Scenario.parse(VALUES)
    config = {key.replace("_", "-"): value for key, value in scenario.to_run_config().items()}
    assert Scenario.from_run_config(config) == scenario


ROOTED = {"root_samples": 4, "strategy": {"name": "robust-compressed", "filters": "fl-trust"}}
NETWORK = {"name": "classification", "model": "logistic", "partition": "log-normal", "samples": 24, "training": "local"}
PREREQUISITES = {
    "arrivals": {"node_seconds": [6, 1]},
    "policy": {"node_seconds": [6, 1], "arrivals": {"deadline": 3.0}},
    "asynchronous": {"node_seconds": [6, 1]},
    "double_momentum": {"client_momentum": 0.5},
    "downlink": {"problem": {"name": "digits", "hidden": 256}},  # a small model travels whole
    "expected_attackers": {"strategy": "norm-threshold"},
    "granularity": {"problem": NETWORK},
    "page_probability": {"problem": {"name": "logistic-regression", "batch_size": 2}},
    "root_samples": ROOTED,
    "root_epochs": {**ROOTED, "problem": NETWORK},
}


@pytest.mark.slow
@pytest.mark.parametrize("field", sorted(Scenario.model_fields.keys() - {"app"}))  # see tests/simulations/trial
def test_every_field_changes_the_run(field):
    small = {"name": "least-squares", "samples": 48, "dimension": 40}
    base = Scenario(nodes=8, byzantine=1, rounds=2, problem=small, strategy="robust-compressed", compressor="l1-sign")
    base = base.varied(**PREREQUISITES.get(field, {}))
    before, after = (
        [[record.get(name) for name in ("error", "loss", "norms", "virtual_seconds")] for record in run_scenario(scenario)]
        for scenario in (base, base.varied(**{field: VALUES[field]}))
    )
    assert before != after


def test_a_parameter_is_set_in_all_entries_or_in_the_numbered_one(load):
    suite = load(LISTS, "strategy.step_size=0.5", "strategies.1.trim=2", "attack.start=2")
    assert [strategy.params for strategy in suite.strategies] == [{"step_size": 0.5}, {"step_size": 0.5, "trim": 2}]
    assert [attack.params for attack in suite.attacks] == [{"start": 2}] * 2
    with pytest.raises(ConfigurationError, match=r"strategies\.2\.trim .*\[0, 1\]"):
        load(LISTS, "strategies.2.trim=2")


TABLE = "base = { robustcomp = {} }\n"
FILES = [
    LISTS,
    TABLE,
    TABLE + "byzantine = [0, 1]\nsweep.nodes = [10, 20]\n",
    'strategies = [{ label = "mine", robustcomp = { bits = 4 } }, "krum"]\n',
    'strategies = [{ name = "majority-vote", rounds = 9, step = "momentum", problem.samples = 400 }]\n',
]
CHANGES = [
    *(f"{field}={value}" for field, value in SETTINGS.items()),
    *("robustcomp.bits=1", "robustcomp.strategy.trim=1", "robustcomp={ bits = 3 }", "strategy.trim=1", "attack.start=2"),
    *("problem.samples=600", "compressors=['qsgd']", "strategies.0.rounds=5", "strategies.0.problem.dimension=3"),
    *("attacks=['mimic']", "seeds=[5]", "sweep.rounds=[4, 5]", "base.nodes=30", "policy.patience=7"),
]


@pytest.mark.slow
def test_every_override_changes_a_run_or_is_refused(load):
    """No value in `CHANGES` is a default or stands in a file."""

    def runs(text, changes):
        try:
            scenarios = [cell.scenario for cell in load(text, *changes).cells()]
        except ConfigurationError:
            return None
        return [one if one.byzantine else one.varied(attack="zero", adversary="restricted") for one in scenarios]

    rng, accepted = random.Random(0), 0
    cases = [(text, [change]) for text in FILES for change in CHANGES]
    cases += [(rng.choice(FILES), rng.sample(CHANGES, 3)) for _ in range(effort(100, 5000))]
    for text, changes in cases:
        if (changed := runs(text, changes)) is not None:
            accepted += 1
            for left_out in changes:
                assert runs(text, [change for change in changes if change != left_out]) != changed, (text, changes, left_out)
    assert accepted > len(cases) / 4


def test_an_override_of_an_apps_table_reaches_every_such_table_and_may_repeat_a_default(load):
    tables = 'strategies = ["krum", { label = "a", robustcomp = {} }, { label = "b", robustcomp = { bits = 4 } }]'
    for text, expected in ((TABLE, [1]), (tables, [None, 1, 1])):
        assert [cell.scenario.compressor.params.get("bits") for cell in load(text, "robustcomp.bits=1").cells()] == expected
    assert load(TABLE, "rounds=200", "seed=0", "robustcomp.granularity=model").cells() == load(TABLE).cells()


@pytest.mark.parametrize("change", ["attack=zero", "adversary=arbitrary", "problem.alpha=0.1", "root_epochs=2"])
def test_run_refuses_an_override_without_effect(change, tmp_path, monkeypatch, capsys):
    (tmp_path / "s.toml").write_text('nodes = 3\nproblem = "classification"')
    result = caller(tmp_path, monkeypatch, capsys)("run", "s.toml", "--dry-run", "--set", change)
    assert result.returncode == 2 and "changes no run" in result.stderr


def test_a_base_that_contradicts_a_list_is_refused_but_its_record_opens(load):
    assert load(LISTS + "base.seed = 1").seeds == [1, 2]
    with pytest.raises(ConfigurationError, match=r"base\.seed .* seeds.* 7"):
        load(LISTS + "base.seed = 7")
    recorded = Suite.model_validate({"title": "T", "strategies": ["krum"], "seeds": [0], "base": {"seed": 7}})
    assert [cell.scenario.seed for cell in recorded.cells()] == [0]


@pytest.mark.parametrize(
    ("fields", "setting", "remedy"),
    [
        ({"attack": "gaussian-noise"}, "attack", {"byzantine": 1}),
        ({"attack": {"name": "zero", "start": 300}, "byzantine": 1}, "attack", {"rounds": 300}),
        ({"root_epochs": 2}, "root_epochs", {"root_samples": 5}),
        ({"problem": {"name": "classification", "epochs": 2}}, "problem.epochs", {"problem": {**NETWORK, "epochs": 2}}),
    ],
)
def test_a_setting_that_no_run_uses_is_named(fields, setting, remedy):
    idle, active = Scenario.parse(fields), Scenario.parse(fields | remedy)
    assert [line.split()[0] for line in unused_settings([idle])] == [setting]
    assert unused_settings([active, idle]) == []


def test_a_setting_that_every_strategy_overrides_is_named(load):
    text = 'strategies = [{ name = "krum", compressor = "sign", error_feedback = false, problem = { samples = 400 } }]'
    assert load(text).unused_settings() == []
    suite = load(
        text + '\nbase = { compressor = "drive", error_feedback = true, problem = { name = "least-squares", samples = 200 } }'
    )
    assert [line.split()[0] for line in suite.unused_settings()] == [
        "base.error_feedback",
        "base.problem.samples",
        "compressor",
    ]


def test_too_many_cells_are_refused_before_any_is_made(load):
    with pytest.raises(ConfigurationError, match="100,000 runs, got 4,000,000"):
        load(LISTS, f"seeds={list(range(10_000))}", f"byzantine={list(range(1, 101))}")


@pytest.mark.parametrize("parameter", ["hidden", "width", "blocks"])
@pytest.mark.parametrize("model", MODELS)
def test_a_network_parameter_is_called_unused_only_if_it_is(model, parameter):
    networks = [make_model(ModelSpec(name=model, **{parameter: value}), (1, 8, 8), 3, 0) for value in (4, 8)]
    scenario = Scenario.parse({"problem": {"name": "classification", "model": model, parameter: 4}})
    assert bool(unused_settings([scenario])) == (str(networks[0]) == str(networks[1]))
