"""Which tests `make test-changed` runs, and the layout of the tests on which it counts."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from scripts import changed_tests
from scripts.changed_tests import ROOT, changed_files

STRATEGIES, STRATEGY_TESTS = ROOT / "flwr_robustcomp/strategies", ROOT / "tests/strategies"


def chosen(*files):
    return [test.as_posix() for test in changed_tests.tests_for(ROOT, map(Path, files))]


@pytest.mark.parametrize(
    ("file", "tests"),
    [
        ("flwr_robustcomp/kernels/rotation.c", ["tests/kernels"]),
        ("tests/wire/test_wire.py", ["tests/wire/test_wire.py"]),
        ("tests/wire/test_deleted.py", []),
        ("tests/releases/conftest.py", ["tests/releases"]),
        ("docs/guide/start.md", ["tests/docs"]),
        ("scripts/changed_tests.py", ["tests/scripts/test_changed_tests.py"]),
    ],
)
def test_a_file_leads_to_its_tests(file, tests):
    assert chosen(file) == tests


@pytest.mark.parametrize(
    ("source", "tests"),
    [
        ("roster.py", "test_roster.py"),
        ("defence/stages/response.py", "defence"),
        ("defence/chain.py", "defence"),
        ("strategies/norm_threshold.py", "strategies/norm_threshold"),
        ("strategies/bits/controller.py", "strategies/bits"),
        ("compressors/arraywise/folding.py", "compressors/arraywise"),
        ("compressors/arraywise/folding.py", "strategies/bits/test_auto_bits.py"),
    ],
)
def test_a_source_file_leads_to_its_mirror_and_to_the_tests_that_import_it(source, tests):
    assert f"tests/{tests}" in chosen(f"flwr_robustcomp/{source}")


@pytest.mark.parametrize(
    ("line", "counts"),
    [
        ("from flwr_robustcomp.wire.packed import read", True),
        ("from flwr_robustcomp.wire import bundle, packed", True),
        ("from flwr_robustcomp.wire import (\n    bundle,\n    packed as form,\n)", True),
        ("from flwr_robustcomp.wire import read\npacked = read()", False),
        ("from flwr_robustcomp.wire.packed_reader import read", False),
    ],
)
def test_only_an_import_of_the_very_module_counts(line, counts, tmp_path):
    (tmp_path / "tests/wire").mkdir(parents=True)
    (tmp_path / "tests/test_other.py").write_text(line, "utf-8")
    expected = [Path("tests/test_other.py"), Path("tests/wire")] if counts else [Path("tests/wire")]
    assert changed_tests.tests_for(tmp_path, [Path("flwr_robustcomp/wire/packed.py")]) == expected


def test_no_file_lies_directly_in_the_folder_of_the_strategies():
    """It belongs in the folder with the name of its subject, which is a package or a module."""
    assert [file.name for file in STRATEGY_TESTS.glob("*.py")] == []


def test_every_package_of_the_strategies_has_its_folder_of_tests():
    packages = [file.parent.name for file in STRATEGIES.glob("*/__init__.py")]
    assert [name for name in packages if not any((STRATEGY_TESTS / name).glob("test_*.py"))] == []


def test_no_test_module_is_imported():
    """What two of them share belongs in tests/support, or in a helper module of their folder."""
    imports = re.compile(r"^ *(?:from|import) (?:tests\b|\.|(?=test_)).*\btest_\w+", re.MULTILINE)
    assert [line for file in (ROOT / "tests").rglob("*.py") for line in imports.findall(file.read_text("utf-8"))] == []


def test_every_part_of_the_package_has_tests_of_its_own():
    sources = [file.relative_to(ROOT) for file in (ROOT / "flwr_robustcomp").rglob("*.py")]
    assert [file.as_posix() for file in sources if chosen(file) == ["tests"]] == ["flwr_robustcomp/__init__.py"]


def test_a_folder_stands_for_the_tests_inside_it():
    assert chosen("tests/wire/test_wire.py", "flwr_robustcomp/wire/__init__.py") == ["tests/wire"]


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
