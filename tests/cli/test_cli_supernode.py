"""`robustcomp supernode` passes its flags and status through, shortens Flower's waits, and says when it stays cold."""

from __future__ import annotations

import inspect
import logging
import os
import sys
import tempfile
import threading
from types import SimpleNamespace

import pytest

from flwr_robustcomp.clients.supernode import node
from flwr_robustcomp.wire.flower import LOG, commands, internal

linux = pytest.mark.skipif(sys.platform != "linux", reason="forks need Linux")


@pytest.fixture
def seen(monkeypatch, tmp_path):
    """Replace Flower's SuperNode with one that notes how it was started, and exits with 5."""
    seen = SimpleNamespace(hooked=False)

    def supernode():
        seen.arguments, seen.path, seen.level = sys.argv, os.get_exec_path(), LOG.level
        sys.exit(5)

    monkeypatch.setattr(node, "load_command", lambda name: supernode)
    monkeypatch.setattr(node, "hook_supernode", lambda *_: setattr(seen, "hooked", True))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("PATH", os.defpath)
    monkeypatch.setattr(threading, "excepthook", threading.excepthook)
    return seen


@linux
def test_flags_status_and_log_are_flowers(main, seen, tmp_path, caplog):
    flags = ["--insecure", "--node-config", "a=1 b='~ x'", "--max-retries=3", "--superlink", "127.0.0.1:1"]
    assert main("supernode", *flags).returncode == 5
    assert seen.hooked and seen.arguments == ["flower-supernode", *flags] and seen.level < logging.ERROR
    assert os.path.dirname(sys.executable) in seen.path  # as under systemd, no environment was active
    assert not caplog.messages and not list(tmp_path.iterdir())


@linux
def test_flower_answers_a_wrong_flag_and_h(main, seen):
    wrong, short, long = (main("supernode", flag) for flag in ("--superlnk", "-h", "--help"))
    assert wrong.returncode == 2 and "--superlnk" in wrong.stderr
    assert short.returncode == 0 and "--node-config" in short.stdout
    assert long.returncode == 0 and "flower-supernode" in long.stdout
    assert not seen.hooked


@linux
@pytest.mark.parametrize(
    ("flags", "change", "reason"),
    [
        (["--isolation", "process"], None, "--isolation process"),
        (["--iso=process"], None, "--isolation process"),
        (["--allow-runtime-dependency-installation"], None, "dependencies"),
        ([], (node, "sys", SimpleNamespace(platform="darwin")), "darwin"),
        ([], (commands, "_STATE", "flwr.renamed:State"), "has changed"),
        ([], (commands, "_PARSER", "flwr.renamed:parser"), "has changed"),
        ([], (commands, "_RECEIVE", "renamed"), "has changed"),
        ([], (tempfile, "tempdir", "/missing/folder"), "/missing/folder"),
        ([], (os, "access", lambda *_: False), "TMPDIR"),
    ],
)
def test_a_node_that_cannot_be_warm_is_flowers_with_one_line(main, seen, flags, change, reason, monkeypatch, caplog):
    if change:
        monkeypatch.setattr(*change)
    assert main("supernode", "--insecure", *flags).returncode == 5
    (line,) = caplog.messages
    assert "cold" in line and reason in line and not seen.hooked


def fail():
    raise RuntimeError("status 500")


def lose_heartbeat():
    (heartbeat := threading.Thread(target=fail)).start()
    heartbeat.join()
    sys.exit(0)


@pytest.mark.parametrize(("supernode", "reason"), [(lambda: None, "SuperLink"), (fail, "500"), (lose_heartbeat, "500")])
def test_a_node_that_cannot_go_on_ends_with_one_line(main, seen, supernode, reason, tmp_path, monkeypatch, caplog):
    statuses = []
    monkeypatch.setattr(node, "load_command", lambda name: supernode)
    monkeypatch.setattr(os, "_exit", statuses.append)
    main("supernode", "--insecure")
    (line,) = [record.message for record in caplog.records if record.levelno == logging.ERROR]
    assert statuses == [1] and reason in line and not list(tmp_path.iterdir())


def test_a_message_starts_when_it_is_downloaded_and_the_template_is_ready(monkeypatch, caplog):
    """Flower's own state, under a main loop that only creates the task. One whose download is given up never starts."""
    state_class, loop = internal(commands._STATE), internal(commands._MAIN_LOOP)
    for owner, name in ((state_class, "create_task"), (state_class, "claim_task"), (loop, "time"), (loop, "pull_objects")):
        monkeypatch.setattr(owner, name, getattr(owner, name))
    monkeypatch.setenv(commands._TASK_POLL, "7")
    state = loop.NodeStateFactory(internal("flwr.supercore.object_store:ObjectStoreFactory")()).state()
    monkeypatch.setattr(state, "get_fab", lambda fab_hash: SimpleNamespace(content=b"app"))
    state.store_run(loop.Run.create_empty(1))

    tasks = []
    space = {"space_id": None} if "space_id" in inspect.signature(state.create_task).parameters else {}

    def receive(run_id):
        tasks.append(state.create_task(task_type=loop.TaskType.CLIENT_APP, run_id=1, fab_hash="hash", **space))
        assert state.claim_task(tasks[-1]) is None
        return run_id

    monkeypatch.setattr(loop, commands._RECEIVE, receive)
    caplog.clear()
    apps, hooked = [], SimpleNamespace(is_ready=True)
    commands.hook_supernode(lambda *app: apps.append(app), lambda: hooked.is_ready)
    assert not caplog.messages and os.environ[commands._TASK_POLL] == "7"
    assert loop.pull_objects.keywords["backoff_cap"] <= 1

    assert [getattr(loop, commands._RECEIVE)(run_id) for run_id in (None, 1)] == [None, 1]
    given_up, task = tasks
    hooked.is_ready = False
    assert apps == [("hash", b"app")] * 2 and state.claim_task(task) is None
    hooked.is_ready = True
    assert state.claim_task(task) and state.claim_task(given_up) is None


def test_polls_are_quick_after_a_message_and_return_to_flowers_pace(monkeypatch):
    slept = []
    monkeypatch.setattr(commands, "time", SimpleNamespace(sleep=slept.append, monotonic=lambda: sum(slept)))
    pauses = commands.Pauses()
    for _ in range(60):
        pauses.sleep(3)
    assert slept == sorted(slept) and (slept[0], slept[-1]) == (0.1, 3)
    pauses.reset()
    pauses.sleep(3)
    assert slept[-1] == 0.1
