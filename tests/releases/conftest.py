import contextlib
import functools
import json
import os
import subprocess
import sys
import tarfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.releases import peer, stored
from tests.support.effort import EXHAUSTIVE

HERE = Path(__file__).parent
RELEASES = (HERE / "releases.txt").read_text().split()
V1, V2, V2_TRIAL, V3, V4, V5, V6, V7, V8, V9, V10 = RELEASES[:11]
"""0.1.0 to 0.10.0. Two releases call themselves 0.2.0, and the later one has `robustcomp trial`."""

PEERS = RELEASES[RELEASES.index(V10) :]
"""The releases that train with today's code: those from 0.10.0 on."""

BESIDE = [pytest.mark.processes, pytest.mark.xdist_group("releases")]
"""The marks of the tests that use `running`, so that they share its processes."""


def since(release):
    return RELEASES[RELEASES.index(release) :]


def sample_since(release):
    """Return this release and the newest; in `make test-releases`, also those between them."""
    if EXHAUSTIVE:
        return since(release)
    return list(dict.fromkeys([release, RELEASES[-1]]))


def sampled(cases):
    """Return the cases of the oldest and the newest release among them; in `make test-releases`, all of them."""
    releases = sorted({case.values[0] for case in cases}, key=RELEASES.index)
    return [case for case in cases if EXHAUSTIVE or case.values[0] in (releases[0], releases[-1])]


def for_every(fixture, first=V1):
    """Run a test for every release in CI too, where the fixtures `kept` and `release` take only a sample."""
    return pytest.mark.parametrize(fixture, since(first), indirect=True)


def unpack(name, kind, folder):
    with tarfile.open(HERE / name / f"{kind}.tar.xz") as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            (path := folder / member.name).parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.extractfile(member).read())


@pytest.fixture(params=sample_since(V1))
def kept(request, tmp_path):
    """Unpack a release's lone files into ``tmp_path``; return its name and what `objects.write` noted."""
    unpack(request.param, "objects", tmp_path)
    return SimpleNamespace(name=request.param, **json.loads((tmp_path / "noted.json").read_text()))


@pytest.fixture(params=sample_since(V1))
def release(request, tmp_path):
    """Unpack what a release stored into ``tmp_path``; return its name and the results that it had."""
    unpack(request.param, "stored", tmp_path)
    expected = json.loads((tmp_path / "expected.json").read_text())
    for federation in expected["federations"].values():
        federation["table"] = federation["table"].replace(stored.LOW_RANK_WITH_VECTORS, stored.LOW_RANK_BY_SHAPE)
        federation["table"] = federation["table"].replace(stored.MEAN_BY_NAME, stored.MEAN)
    return SimpleNamespace(name=request.param, **expected)


@pytest.fixture(scope="session")
def running(tmp_path_factory):
    """Return a function that gives this side of a pipe to a release's own code. Each release starts once."""

    @functools.cache
    def start(name):
        unpack(name, "package", folder := tmp_path_factory.mktemp(name))
        environment = os.environ | dict.fromkeys(("PYTHONPATH", "HOME", "FLWR_HOME"), str(folder))
        environment |= {"FLWR_LOG_LEVEL": "ERROR", "ROBUSTCOMP_KERNELS": "numpy"}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        process = stack.enter_context(subprocess.Popen([sys.executable, peer.__file__], cwd=folder, env=environment, **pipes))
        stack.callback(process.kill)
        side = peer.Peer(process.stdout, process.stdin)
        assert Path(side.call("package")).is_relative_to(folder)
        return side

    with contextlib.ExitStack() as stack:
        yield start
