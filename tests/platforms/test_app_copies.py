"""An app's temporary copy is reset and removed under Windows' rules for files, which other systems imitate here."""

import importlib
import logging
import os
import stat
import tempfile
from pathlib import Path
from unittest import mock

import pytest

from flwr_robustcomp.simulations.apps.folder import Workspace, remove_workspaces_of


@pytest.fixture
def app(tmp_path, monkeypatch):
    for name in ("app", "temporary"):
        (tmp_path / name).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temporary"))
    (tmp_path / "app" / "notes.txt").write_bytes(b"first")
    return tmp_path / "app"


@pytest.fixture
def open_files(monkeypatch):
    """Yield a list of files. Neither those nor read-only files can be deleted."""
    files = []
    unlink = os.unlink

    def refusing(path, **options):
        status = os.lstat(path, **options)
        if not status.st_mode & stat.S_IWUSR or any(os.path.samestat(status, os.fstat(file.fileno())) for file in files):
            raise PermissionError(13, "Access is denied")
        unlink(path, **options)

    if os.name == "posix":
        monkeypatch.setattr(os, "unlink", refusing)
    yield files
    while files:
        files.pop().close()


def runs(app):
    workspace = Workspace(app)
    try:
        for _ in range(2):
            with workspace.fresh(), workspace.entered():
                yield
    finally:
        workspace.remove()


def test_a_log_file_is_closed_after_each_run(app):
    (app / "logs.py").write_bytes(b"import logging; logging.getLogger('site').addHandler(logging.FileHandler('train.log'))")
    for _ in runs(app):
        assert not Path("train.log").exists()
        importlib.import_module("logs")
    assert not logging.getLogger("site").handlers
    assert not os.listdir(tempfile.gettempdir())


def test_a_file_that_stays_open_carries_nothing_into_the_next_run(app, open_files):
    for _ in runs(app):
        for name, content in (("notes.txt", b"first"), ("new.txt", b"")):
            open_files.append(open(name, "ab", buffering=0))
            assert Path(name).read_bytes() == content
            open_files[-1].write(b"more")


def test_read_only_files_are_removed_and_the_original_stays_so(app, open_files):
    (app / "notes.txt").chmod(0o444)
    for _ in runs(app):
        Path("results").mkdir()
        Path("results/best").touch(0o444)
    assert not os.listdir(tempfile.gettempdir())
    assert not (app / "notes.txt").stat().st_mode & stat.S_IWUSR


def test_without_links_the_app_reads_its_siblings_and_leaves_nothing(app, monkeypatch):
    monkeypatch.setattr(os, "symlink", mock.Mock(side_effect=OSError("A required privilege is not held")))
    (app.parent / "data.csv").write_bytes(b"1")
    before = set(app.parent.rglob("*"))
    for _ in runs(app):
        assert Path("../data.csv").read_bytes() == b"1"
        Path("model.pt").touch()
    of_killed_worker = Workspace(app, sweep="sweep")
    remove_workspaces_of("sweep")
    assert not of_killed_worker.folder.exists()
    assert set(app.parent.rglob("*")) == before


@pytest.mark.posix("makes a symbolic link")
def test_without_links_a_linked_folder_is_copied(app, monkeypatch):
    (app.parent / "shared").mkdir()
    (app.parent / "shared" / "labels").write_bytes(b"1")
    (app / "linked").symlink_to(app.parent / "shared")
    monkeypatch.setattr(os, "symlink", mock.Mock(side_effect=OSError("A required privilege is not held")))
    for _ in runs(app):
        assert Path("linked/labels").read_bytes() == b"1"
