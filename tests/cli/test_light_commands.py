"""Commands that train nothing load no torch, whose import takes longer than their work."""

import inspect
import subprocess
import sys

import pytest

from flwr_robustcomp import Checkpointed, configured_strategy
from flwr_robustcomp._internal.lazy import Registry
from flwr_robustcomp.cli.listing import KINDS
from flwr_robustcomp.simulations.scenario.baselines import trim_word
from flwr_robustcomp.simulations.scenario.setup import SCENARIO_STRATEGIES
from flwr_robustcomp.strategies.names import FILTER_RULES
from flwr_robustcomp.strategies.registry import STRATEGIES, settable
from tests.checkpoints.wards import Wards
from tests.support.command_line import caller

SUITE = """
title = "T"
strategies = ["robust-compressed", "NNM+CWTM", "krum"]
byzantine = [0, 1]
base = { nodes = 5, rounds = 1, problem = { name = "least-squares", samples = 50, dimension = 5 } }
"""

SCRIPT = """
import sys
from flwr_robustcomp.cli import app
from flwr_robustcomp.simulations.report import page
page.STILLS = 0
for command in sys.argv[1:]:
    app(command.split(), standalone_mode=False)
    assert not sys.modules.keys() & {"torch", "sklearn", "ray"}, command
"""


@pytest.mark.processes
def test_commands_that_train_nothing_load_no_torch(tmp_path, monkeypatch, capsys):
    (tmp_path / "suite.toml").write_text(SUITE)
    monkeypatch.setattr("flwr_robustcomp.simulations.report.page.STILLS", 0)
    comparing = "compare suite.toml --out out --jobs 1"
    assert caller(tmp_path, monkeypatch, capsys)(*comparing.split()).returncode == 0
    wards = Wards(table={"policy": {"keep_best": "accuracy"}})
    wards.start(Checkpointed(configured_strategy(wards.stock(), wards.config), tmp_path / "run"), 2)
    commands = [*(f"list {kind}" for kind in KINDS), "report out", comparing]
    commands += ["export run m.npz", "export run m.safetensors --best", "rollback run --to 1 --without partition-2"]
    process = subprocess.run([sys.executable, "-c", SCRIPT, *commands], cwd=tmp_path, capture_output=True, text=True)
    assert process.returncode == 0, process.stderr
    assert "6 of 6" in process.stdout


def test_a_docstring_from_the_source_is_that_of_the_class():
    for registry in Registry.instances:
        for name, text in registry.docstrings().items():
            assert text.splitlines()[0] == inspect.getdoc(registry[name]).splitlines()[0]


def test_the_listed_defences_are_those_that_a_scenario_takes():
    assert KINDS["defences"]().keys() == {*SCENARIO_STRATEGIES, *FILTER_RULES}


def test_the_word_for_a_trim_is_that_of_the_strategys_signature():
    for name in STRATEGIES:
        words = {"trim", "num_malicious_nodes", *(["beta"] if name == "fed-trimmed-avg" else [])}
        assert words & {parameter.name for parameter in settable(name)} == {trim_word(name)} - {None}, name
