"""A deployed node's privacy budget lasts without any setting, and a simulation leaves no ledger."""

import random
import sys
from collections import Counter
from pathlib import Path

import pytest
from flwr.app import Context, RecordDict

from flwr_robustcomp import CompressionMod, Drive
from flwr_robustcomp.clients import LocalPrivacy
from flwr_robustcomp.clients.node_config import STATE_FOLDER
from flwr_robustcomp.errors import ConfigurationError
from tests.support.apps import app, gaussian_model, request

BUDGET = 3


@pytest.fixture
def home(monkeypatch, tmp_path):
    """Make this the process that a SuperNode has started, and return Flower's home."""
    monkeypatch.setenv("FLWR_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(sys, "argv", ["flwr-clientapp", "--runtime-api-address", "127.0.0.1:1"])
    return tmp_path / "home"


def ask(node_config, run=1, **options):
    """Ask a node that has just started, and return its reply."""
    mod = LocalPrivacy(epsilon=8.0, replies=BUDGET, clipping_norm=1.0, **options)
    context = Context(run, run + 100, node_config, RecordDict(), {"run": run})
    return app(lambda model: model, [CompressionMod(Drive()), mod])(request(gaussian_model()), context)


def replies(node_config, attempts=BUDGET + 2, run=1):
    for given in range(attempts):
        try:
            ask(node_config, run)
        except ConfigurationError:
            return given
    return attempts


@pytest.mark.parametrize("seed", range(3))
def test_each_partition_has_one_budget_whatever_else_changes(home, seed):
    draw = random.Random(seed)
    given = Counter()
    for run in range(30):
        sys.argv[1:] = draw.choice([["--runtime-api-address", f"127.0.0.1:{run}"], ["--renamed"]])
        partition = draw.choice([None, 0, 1])
        config = {"note": run} if partition is None else {"note": run, "partition-id": partition}
        given[partition] += replies(config, 1, run)
    assert list(given.values()) == [BUDGET] * 3


@pytest.mark.parametrize("folder", ["elsewhere", "home/robustcomp-privacy"])
def test_naming_a_state_folder_gives_no_new_budget(home, folder):
    assert replies({}, 1) == 1
    assert replies({STATE_FOLDER: str(home.parent / folder)}) == BUDGET - 1


def test_a_simulation_is_repeatable_and_writes_nothing(home):
    del sys.argv[:]
    assert replies({}) == BUDGET + 2
    assert not home.exists()


@pytest.mark.parametrize("fault", ["unwritable", "missing"])
def test_without_a_home_a_node_replies_only_with_a_state_folder(home, monkeypatch, fault):
    def no_home():
        raise RuntimeError("Could not determine home directory.")

    home.touch()
    if fault == "missing":
        monkeypatch.delenv("FLWR_HOME")
        monkeypatch.setattr(Path, "home", no_home)
    with pytest.raises(ConfigurationError, match="privacy ledger"):
        ask({})
    assert replies({STATE_FOLDER: str(home.parent / "state")}) == BUDGET


def test_a_deployed_node_refuses_seeded_noise(home):
    with pytest.raises(ConfigurationError, match="seed"):
        ask({}, seed=0)
    assert not home.exists()


@pytest.mark.posix("reads permission bits")
def test_a_ledger_is_private_even_if_it_was_not(home):
    ask({})
    (ledger,) = home.glob("*/*")
    assert ledger.stat().st_mode & 0o077 == ledger.parent.stat().st_mode & 0o077 == 0
    ledger.chmod(0o644)
    ask({})
    assert ledger.stat().st_mode & 0o777 == 0o600
