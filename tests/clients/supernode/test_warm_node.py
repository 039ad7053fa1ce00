"""A node has one app's libraries in its template, keeps its messages in order, and starts them cold after a failure."""

from __future__ import annotations

import contextlib
import io
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from unittest import mock

import pytest
import torch

from flwr_robustcomp.clients.supernode import node as node_module
from flwr_robustcomp.clients.supernode import template
from flwr_robustcomp.clients.supernode.app_imports import AppSource
from flwr_robustcomp.clients.supernode.launcher import COMMANDS, SOCKET
from flwr_robustcomp.clients.supernode.node import WarmNode
from tests.clients.supernode.bundles import fab
from tests.simulations.kit import gone, until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="forks need Linux")

NUMPY = fab({"app.py": "import numpy\nfrom flwr_robustcomp import configured_mod\nraise SystemExit('the app was run')"})
TORCH = fab({"app.py": "import torch"})


@pytest.fixture
def node():
    with contextlib.closing(WarmNode()) as node:
        yield node


def start(node, name, bundle):
    node.prepare(name, bundle)
    assert until(node.is_ready, patience=300)


def has_torch(node):
    return "libtorch" in Path(f"/proc/{node._template.pid}/maps").read_text()


def launch(node, *arguments, installed=Path(sys.executable).parent):
    path = os.pathsep.join([str(node.folder / COMMANDS), str(installed), os.defpath])
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    return subprocess.Popen(["flwr-clientapp", *arguments], env=os.environ | {"PATH": path}, text=True, **streams)


def test_only_the_user_can_enter_the_folder_and_it_goes_with_the_node():
    with contextlib.closing(WarmNode()) as node:
        folder = node.folder.resolve()
        assert folder.stat().st_mode & 0o777 == 0o700
    assert not folder.exists()


@pytest.mark.processes
def test_each_app_has_its_own_libraries_and_a_killed_template_costs_one_line(node, caplog):
    node.prepare("torch", TORCH)
    assert not node.is_ready() or (node.folder / SOCKET).exists()
    start(node, "torch", TORCH)
    first = node._template.pid
    assert has_torch(node)

    start(node, "numpy", NUMPY)
    assert not has_torch(node) and not gone([first]) and not caplog.messages
    with launch(node, "--help") as warm:
        assert "--token" in warm.communicate()[0]

    os.kill(node._template.pid, signal.SIGKILL)
    assert not gone([node._template.pid])
    assert until(lambda: node.is_ready() and caplog.messages)
    start(node, "numpy", NUMPY)
    with launch(node, "--help") as cold:
        output, errors = cold.communicate()
    assert "--token" in output and "robustcomp" not in errors
    assert len(caplog.messages) == 1 and "cold" in caplog.text


@pytest.mark.processes
@pytest.mark.parametrize(
    ("files", "reason"),
    [
        ({"app.py": "import numpy.missing"}, "numpy.missing"),
        ({"app.py": "import flwr_robustcomp", "flwr_robustcomp/__init__.py": ""}, "its own module flwr_robustcomp"),
    ],
)
def test_a_template_that_fails_costs_one_line(node, files, reason, caplog, capfd):
    for _ in range(2):
        start(node, "broken", fab(files))
    (line,) = caplog.messages
    assert "cold" in line and reason in line
    assert not (node.folder / SOCKET).exists() and "Traceback" not in capfd.readouterr().err


OWNER = """
import os, time
from flwr_robustcomp.clients.supernode.node import WarmNode
from tests.clients.supernode.bundles import fab
node = WarmNode()
node.prepare("empty", fab({}))
while not node.is_ready():
    time.sleep(0.05)
print(node._template.pid, node.folder.resolve(), flush=True)
os.kill(os.getpid(), 9)
"""


@pytest.mark.processes
def test_a_node_that_is_killed_leaves_no_template_and_no_folder():
    pid, folder = subprocess.run([sys.executable, "-c", OWNER], stdout=subprocess.PIPE, text=True, timeout=300).stdout.split()
    assert not gone([int(pid)]) and not Path(folder).exists()


def test_a_template_refuses_to_fork_with_a_thread_or_cuda(monkeypatch):
    monkeypatch.setattr(threading, "active_count", lambda: 2)
    with pytest.raises(RuntimeError, match="thread"):
        template._check_forkable()
    monkeypatch.setattr(threading, "active_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    with pytest.raises(RuntimeError, match="GPU"):
        template._check_forkable()


@pytest.fixture
def saving(node, tmp_path, monkeypatch):
    """Yield a message's process that has replied, and saves its state when its input is closed."""
    monkeypatch.setattr(node, "_start_template", lambda fab: None)
    (installed := tmp_path / "flwr-clientapp").write_text('#!/bin/sh\necho replied; read line; : > "$1"\n')
    installed.chmod(0o700)
    with launch(node, tmp_path / "saved", installed=tmp_path) as process:
        assert process.stdout.readline() == "replied\n"
        yield process


def test_a_message_waits_until_the_last_ones_process_has_ended(node, saving, tmp_path):
    (timer := threading.Timer(0.2, saving.stdin.close)).start()
    node.prepare("numpy", NUMPY)
    is_saved = (tmp_path / "saved").exists()
    timer.join()
    assert is_saved


def test_a_process_that_hangs_holds_up_one_message_only(node, saving, monkeypatch, caplog):
    monkeypatch.setattr(node_module, "_PATIENCE", 0.05)
    for _ in range(2):
        node.prepare("numpy", NUMPY)
    assert len(caplog.messages) == 1 and saving.poll() is None


def test_a_template_refuses_to_fork_with_the_gpu_of_wsl(monkeypatch):
    monkeypatch.setattr(threading, "active_count", lambda: 1)
    with mock.patch("os.path.realpath", return_value="/dev/dxg"), pytest.raises(RuntimeError, match="GPU"):
        template._check_forkable()


@pytest.mark.parametrize(("statement", "is_preloaded"), [("", True), ("os.environ['TORCH_COMPILE_DISABLE'] = '1'", False)])
def test_dynamo_is_left_to_an_app_that_changes_variables(statement, is_preloaded):
    with mock.patch.object(template, "importlib") as importer:
        template._preload(AppSource(io.BytesIO(fab({"app.py": f"import torch\n{statement}"}))))
    assert importer.import_module.called == is_preloaded


RUNS_ITS_ARGUMENT = """
import os, sys
from flwr_robustcomp.clients.supernode import template
template.load_command = lambda name: lambda: exec(sys.argv[1], {"os": os, "__name__": "app"})
sys.exit(template.main(sys.argv[1]))
"""


@pytest.mark.processes
def test_messages_start_cold_after_an_unforeseen_change_of_a_variable(node, tmp_path, caplog):
    (node.folder / "flwr-clientapp").write_text(RUNS_ITS_ARGUMENT)
    (installed := tmp_path / "flwr-clientapp").write_text("#!/bin/sh\necho cold\n")
    installed.chmod(0o700)
    seen = []
    for statement in ("pass", "os.environ.update(SITE_A='a', SITE_B='b')", "pass", "pass"):
        start(node, "empty", fab({}))
        with launch(node, f"{statement}; print('warm')", installed=tmp_path) as process:
            output, errors = process.communicate()
        seen.append((output.strip(), errors.count("SITE_")))
    assert seen == [("warm", 0), ("warm", 1), ("cold", 0), ("cold", 0)]
    (line,) = caplog.messages
    assert "SITE_A" in line
