"""The code of a release, in a process of its own, trains with the current code, with either as the server."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from flwr_robustcomp import __version__
from tests.releases import peer
from tests.releases.conftest import unpack

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("mixed-federation")]

TABLES = {
    "default": "",
    "drive": 'compressor = "drive"',
    "replica": 'compressor = "l1-sign"\ndownlink = "replica"\nstrategy = { name = "norm-threshold", trim = 1 }',
}


@pytest.fixture(scope="module", params=["275e683", "3df44318"])
def current(request, tmp_path_factory):
    """Return this side of a pipe to the release."""
    unpack(request.param, "package", folder := tmp_path_factory.mktemp("release"))
    environment = {"PYTHONPATH": str(folder), "HOME": str(folder), "FLWR_HOME": str(folder), "FLWR_TELEMETRY_ENABLED": "0"}
    environment |= {"FLWR_LOG_LEVEL": "ERROR", "ROBUSTCOMP_KERNELS": "numpy", "OMP_NUM_THREADS": "1"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, peer.__file__], cwd=folder, env=os.environ | environment, **pipes) as process:
        try:
            side = peer.Peer(process.stdout, process.stdin)
            assert Path(side.call("package")).is_relative_to(folder)
            yield side
        finally:
            process.kill()


@pytest.mark.parametrize("remote", [peer.NODES, 2], ids=["other clients", "mixed clients"])
@pytest.mark.parametrize("server", ["old server", "new server"])
@pytest.mark.parametrize("name", TABLES)
def test_the_federation_trains_and_every_node_gets_the_model(current, name, server, remote, caplog):
    arguments = (TABLES[name], remote, 4)
    run = current.serve(*arguments) if server == "new server" else current.call("serve", *arguments)
    assert run["faults"] == []
    assert run["server"] < 0.4
    assert run["nodes"] == pytest.approx([run["server"]] * peer.NODES, abs=0.1)
    if server == "new server" and name == "default":  # an older node costs one more exchange, once
        assert [sorted(nodes) for nodes in run["resent"]] == [list(range(remote)), [], [], []]
    if server == "new server":
        lines = [message for message in caplog.messages if __version__ in message]
        assert [[node for node in run["ids"] if str(node) in line] for line in lines] == [run["ids"][:remote]]
