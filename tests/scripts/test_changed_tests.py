"""Which tests `make test-changed` runs."""

import shutil
import subprocess
from pathlib import Path

import pytest

from scripts import changed_tests
from scripts.changed_tests import ROOT, changed_files


def chosen(*files):
    return [test.as_posix() for test in changed_tests.tests_for(ROOT, map(Path, files))]


@pytest.mark.parametrize(
    ("file", "tests"),
    [
        ("flwr_robustcomp/strategies/defence/response.py", ["tests/strategies/defence"]),
        ("flwr_robustcomp/strategies/defence/earlier/leniency.py", ["tests/strategies/defence"]),
        ("flwr_robustcomp/kernels/rotation.c", ["tests/kernels"]),
        ("flwr_robustcomp/roster.py", ["tests/test_roster.py"]),
        ("tests/wire/test_wire.py", ["tests/wire/test_wire.py"]),
        ("tests/wire/test_deleted.py", []),
        ("tests/releases/conftest.py", ["tests/releases"]),
        ("docs/guide/start.md", ["tests/docs"]),
        ("scripts/changed_tests.py", ["tests/scripts/test_changed_tests.py"]),
    ],
)
def test_a_file_leads_to_its_tests(file, tests):
    assert chosen(file) == tests


def test_every_part_of_the_package_has_tests_of_its_own():
    sources = [file.relative_to(ROOT) for file in (ROOT / "flwr_robustcomp").rglob("*.py")]
    assert [file.as_posix() for file in sources if chosen(file) == ["tests"]] == ["flwr_robustcomp/__init__.py"]


def test_a_folder_stands_for_the_tests_inside_it():
    assert chosen("tests/wire/test_wire.py", "flwr_robustcomp/wire/packed.py") == ["tests/wire"]


@pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")
def test_edited_staged_deleted_and_new_files_count_and_ignored_ones_do_not(tmp_path):
    def git(*arguments):
        subprocess.run(["git", "-c", "user.name=T", "-c", "user.email=t@example.org", *arguments], cwd=tmp_path, check=True)

    for name in ("same", "edited", "staged", "deleted", ".gitignore"):
        (tmp_path / name).write_text("ignored", "utf-8")
    git("init")
    git("add", ".")
    git("commit", "--message", "Begin")
    for name in ("edited", "staged", "né w", "ignored"):
        (tmp_path / name).write_text("other", "utf-8")
    git("add", "staged")
    (tmp_path / "deleted").unlink()
    assert sorted(map(str, changed_files(tmp_path, "HEAD"))) == ["deleted", "edited", "né w", "staged"]
