"""A fork behaves as a new process would, only its owner can get one, and none outlives its owner."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from flwr_robustcomp.clients.supernode.launcher import SOCKET, write_command
from tests.simulations.kit import gone, until

pytestmark = [pytest.mark.processes, pytest.mark.skipif(sys.platform != "linux", reason="forks need Linux")]

SERVER = """
import os, random, signal, subprocess, sys, time
import numpy as np
{setup}
from flwr_robustcomp.clients.supernode.fork_server import serve
library_generator = random.Random()
serve(sys.argv[1])
exec(sys.argv[1])
"""

DRAW = """
import json
from flwr.supercore.differential_privacy import add_gaussian_noise_inplace
noise = [np.zeros(1)]
add_gaussian_noise_inplace(noise, 1.0)
draws = [noise[0][0], random.random(), library_generator.random()]
if "torch" in sys.modules:
    draws.append(torch.rand(1, dtype=torch.float64).item())
print(json.dumps(draws))
"""

SLEEP = "print(os.getpid(), subprocess.Popen(['sleep', '600']).pid, flush=True); time.sleep(600)"


@contextlib.contextmanager
def serving(setup=""):
    """Yield a server, and a command whose fork runs its argument as Python."""
    with tempfile.TemporaryDirectory() as folder:
        command = write_command(folder, "forked")
        with subprocess.Popen([sys.executable, "-c", SERVER.format(setup=setup), folder], stdin=subprocess.PIPE) as server:
            assert until(Path(folder, SOCKET).exists)
            yield server, command


@pytest.fixture(scope="module")
def forked():
    with serving("import flwr") as (_, command):
        yield command


def run(command, code, **options):
    return subprocess.run([command, code], capture_output=True, text=True, timeout=120, **options)


def assert_new_draws(command, generators):
    draws = [json.loads(run(command, DRAW).stdout) for _ in range(3)]
    assert [len(set(values)) for values in zip(*draws, strict=True)] == [3] * generators


def test_each_fork_draws_new_numbers_and_imports_no_torch_for_it(forked):
    assert_new_draws(forked, generators=3)


def test_each_fork_draws_new_numbers_from_torch():
    with serving("import flwr, torch") as (_, command):
        assert_new_draws(command, generators=4)


def test_a_fork_has_its_launchers_environment_folder_streams_and_status(forked, tmp_path):
    code = "print(os.environ['SITE'], os.getcwd(), input()); print('warning', file=sys.stderr); sys.exit(7)"
    done = run(forked, code, env=os.environ | {"SITE": "a b"}, cwd=tmp_path, input="typed\n")
    assert (done.returncode, done.stdout, done.stderr) == (7, f"a b {tmp_path} typed\n", "warning\n")


def test_a_fork_leaves_nothing_to_the_next(forked):
    assert run(forked, "np.left = os.environ['LEFT'] = 'over'").returncode == 0
    assert run(forked, "print(hasattr(np, 'left'), 'LEFT' in os.environ)").stdout == "False False\n"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_reaches_the_forks_handler(forked, number):
    code = f"signal.signal({number}, lambda number, _: sys.exit(number)); print(flush=True); time.sleep(600)"
    with subprocess.Popen([forked, code], stdout=subprocess.PIPE) as launcher:
        launcher.stdout.readline()
        launcher.send_signal(number)
        assert launcher.wait(60) == number


@pytest.mark.parametrize("name", ["SIGTERM", "SIGKILL"])
def test_a_launcher_dies_of_its_forks_signal(forked, name):
    assert run(forked, f"signal.raise_signal(signal.{name})").returncode == -getattr(signal, name)


def test_a_fork_and_its_children_die_with_their_launcher(forked):
    with subprocess.Popen([forked, SLEEP], stdout=subprocess.PIPE) as launcher:
        pids = [*map(int, launcher.stdout.readline().split())]
        launcher.kill()
    assert len(pids) == 2 and not gone(pids)


def test_nothing_outlives_the_owner_even_if_it_ignores_sigterm():
    code = f"signal.signal(signal.SIGTERM, signal.SIG_IGN); {SLEEP}"
    with serving() as (server, command), subprocess.Popen([command, code], stdout=subprocess.PIPE) as launcher:
        pids = [*map(int, launcher.stdout.readline().split())]
        server.stdin.close()
        assert not gone([*pids, server.pid, launcher.pid])
        assert Path(command).exists()  # the owner lives, and may start another server


def test_another_user_gets_no_fork_and_a_launcher_without_one_runs_the_installed_command(tmp_path):
    (installed := tmp_path / "forked").write_text('#!/bin/sh\necho cold "$@"; exit 3\n')
    installed.chmod(0o700)
    with serving(f"os.geteuid = lambda: {os.geteuid() + 1}") as (_, command):
        done = run(command, "print('warm')", env=os.environ | {"PATH": f"{Path(command).parent}:{tmp_path}"})
    assert (done.returncode, done.stdout) == (3, "cold print('warm')\n")
    assert done.stderr.count("\n") == 1 and "starts cold" in done.stderr
