"""A deployed node keeps large vectors in files without a setting, cleans up, and does without where files do not last."""

import os
import shutil
import stat

import pytest
import torch
from flwr.app import RecordDict

from flwr_robustcomp import Settings, configured_mod, to_arrays
from flwr_robustcomp.simulations import InProcessGrid
from tests.support.apps import app
from tests.support.deployed_node import Node, kept_bytes

LARGE = 300_000


def told(seed, size=LARGE):
    return RecordDict({"arrays": to_arrays({"w": torch.randn(size, generator=torch.Generator().manual_seed(seed))})})


@pytest.fixture
def ask(monkeypatch, tmp_path):
    """Ask a node in the process that a SuperNode with this port has started; without a port, in a simulation."""
    monkeypatch.setenv("FLWR_HOME", str(tmp_path))

    def ask(node, content, port=9094):
        with monkeypatch.context() as patch:
            patch.setattr("sys.argv", ["/bin/flwr-clientapp", "--runtime-api-address", f"127.0.0.1:{port}"] if port else ["x"])
            return node.ask(content).content

    return ask


def states(home):
    return sorted(home.glob("robustcomp-state/*/*.state"))


def test_large_vectors_lie_in_private_files_and_the_replies_are_the_same(ask, tmp_path):
    deployed, simulated = Node(), Node()
    for seed in range(4):
        assert ask(deployed, told(seed)) == ask(simulated, told(seed), port=None)
        assert kept_bytes(deployed.saved.state) == 0 and kept_bytes(simulated.saved.state) > 8 * LARGE
        assert 2 <= len(states(tmp_path)) <= 4  # two versions of the residual and of the momentum
    assert os.name == "nt" or not any(stat.S_IMODE(one.stat().st_mode) & 0o077 for one in states(tmp_path))


@pytest.mark.posix("reads permission bits")
def test_the_folders_are_private_even_if_they_were_not(ask, tmp_path):
    node = Node()
    for seed in range(2):
        ask(node, told(seed))
        assert not any(path.stat().st_mode & 0o077 for path in tmp_path.rglob("*"))
        for folder in states(tmp_path)[0].parents[:2]:
            folder.chmod(0o755)


def test_small_vectors_need_no_folder(ask, tmp_path):
    ask(node := Node(), told(0, 100))
    assert kept_bytes(node.saved.state) > 800 and not list(tmp_path.iterdir())


def test_restarts_leave_nothing_behind_and_spare_other_supernodes(ask, tmp_path):
    ask(Node(node=1), told(0), port=1)
    for path in states(tmp_path):
        os.utime(path, (0, 0))
    ask(Node(node=2), told(0), port=2)
    for node, run in [(3, 1), (4, 1), (4, 2)]:
        ask(Node(node=node, run=run), told(0))
    assert {tuple(path.name.split("-")[1:3]) for path in states(tmp_path)} == {("2", "1"), ("4", "1"), ("4", "2")}


def test_a_node_that_restarts_at_another_address_leaves_nothing_behind(ask, tmp_path):
    for port in (1, 2):
        ask(Node(node=3), told(0), port=port)
    assert len({path.parent for path in states(tmp_path)}) == 1


def test_where_files_do_not_last_flower_keeps_the_vectors(ask, tmp_path, caplog):
    node, simulated = Node(), Node()
    for seed in range(2):
        ask(node, told(seed))
        shutil.rmtree(tmp_path / "robustcomp-state")
    for seed in range(3):
        assert ask(node, told(seed)) == ask(simulated, told(seed), port=None)
    assert not states(tmp_path) and caplog.text.count("Files do not last") == 1


def test_where_nothing_can_be_written_flower_keeps_the_vectors(ask, tmp_path):
    (tmp_path / "robustcomp-state").touch()
    node, simulated = Node(), Node()
    for seed in range(2):
        assert ask(node, told(seed)) == ask(simulated, told(seed), port=None)


def test_the_server_names_a_node_that_keeps_losing_its_state(caplog):
    def forgetting(message, context, call_next):
        if context.node_config["partition-id"] == 0:
            context.state.clear()
        return call_next(message, context)

    with InProcessGrid(app(lambda w: {"w": w["w"] * 0.9}, [forgetting, configured_mod]), 3) as grid:
        Settings().make_strategy().start(grid, told(0, 20_000)["arrays"], 6)
        (node,) = (node for node, partition in grid.partition_of.items() if partition == 0)
    assert caplog.text.count("keeps losing its state") == caplog.text.count(f"[{node}] keeps losing its state") == 1
