"""Without any of Flower's private names, a run gives the same model, and one warning for each protection that is lost."""

from __future__ import annotations

import json
import os
import random
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.roster import PARTITION, load_roster
from flwr_robustcomp.wire.flower import warn_once
from flwr_robustcomp.wire.flower.apps import parse_run_config
from flwr_robustcomp.wire.flower.grids import resolved_on
from tests.support.effort import effort
from tests.wire.flower.renaming import PRIVATE, pattern_of

ROOT = Path(__file__).parents[3]

DRAWN = random.Random(0).sample(list(PRIVATE), effort(1, len(PRIVATE)))

DOCUMENTED = {"app", "clientapp", "clientapp.typing", "common", "server", "server.strategy", "serverapp", "serverapp.strategy"}
"""The modules that Flower's manual tells its users to import."""


@pytest.fixture(scope="module")
def run_without(tmp_path_factory):
    if not hasattr(os, "fork"):
        pytest.skip("needs fork")
    command, environment = [sys.executable, "-m", "tests.wire.flower.renamed_run"], os.environ | {"OMP_NUM_THREADS": "1"}
    environment["FLWR_HOME"] = str(tmp_path_factory.mktemp("home"))
    with subprocess.Popen(command, cwd=ROOT, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as runs:

        def run(names):
            print(json.dumps(names), file=runs.stdin, flush=True)
            outcome = json.loads(runs.stdout.readline())
            assert "error" not in outcome, outcome["error"]
            return outcome["model"], outcome["warnings"]

        yield run


@pytest.fixture(scope="module")
def usual(run_without):
    model, warnings = run_without([])
    assert model == pytest.approx([0.9**3 / 3**0.5] * 3, rel=0.05)
    assert not [text for text in warnings if text.startswith("Flower")]
    return model, warnings


@pytest.mark.processes
@pytest.mark.parametrize("name", ["everything", "pull_objects", "deflate", "_data", "run_clientapp", *DRAWN])
def test_a_run_survives_a_renaming(name, run_without, usual):
    names = [other for other in PRIVATE if other != "run_clientapp"] if name == "everything" else [name]
    model, warnings = run_without(names)
    assert model == pytest.approx(usual[0], rel=1e-5)
    new, lost = [text for text in warnings if text not in usual[1]], {phrase for name in names for phrase in PRIVATE[name]}
    assert len(new) == len(lost) and all(phrase in " ".join(new) for phrase in lost), new


def test_the_list_has_every_private_import_and_nothing_stale():
    source = "\n".join(path.read_text(encoding="utf-8") for path in (ROOT / "flwr_robustcomp").rglob("*.py"))
    modules = set(re.findall(r"^ *(?:from|import) flwr\.([\w.]+)", source, re.MULTILINE)) - DOCUMENTED
    paths = modules | set(re.findall(r'internal\("flwr\.([\w.:]+)', source))
    assert [path for path in paths if not pattern_of(PRIVATE).search(path)] == []
    assert [name for name in PRIVATE if not re.search(name, source)] == []


def test_overrides_are_refused_without_flowers_parser(monkeypatch):
    monkeypatch.delattr("flwr.common.config.parse_config_args")
    with pytest.raises(ConfigurationError, match="run-config must be empty with Flower"):
        parse_run_config(["rounds=3"])


@pytest.mark.parametrize(("grid", "attribute"), [("RenamedGrid", "state"), ("InMemoryGrid", "renamed")])
def test_a_roster_survives_a_renaming_in_flowers_simulation(grid, attribute, caplog):
    warn_once.cache_clear()
    simulation = type(grid, (SimpleNamespace,), {})(**{attribute: SimpleNamespace(nodes={7: None})})
    roster = resolved_on(load_roster({f"{PARTITION}0": {"trusted": True}}), simulation)
    assert (roster[7].trusted, len(caplog.records)) == ((True, 0) if attribute == "state" else (False, 1))
