"""Print the tests for the files that differ from a commit, as arguments for pytest.

A source file leads to the folder of tests with its own name or its package's, and to the tests that import that very module.
Any other file leads to the tests that name it. A map of the lines that each test runs would select far more, because nearly
every federation runs every stage.
"""

from __future__ import annotations

import argparse
import functools
import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

__all__ = ["changed_files", "main", "tests_for"]

ROOT = Path(__file__).parents[1]

_PACKAGE = Path("flwr_robustcomp")
_TESTS = Path("tests")

_ELSEWHERE = {"_internal": "internal", "configured": "integration", "rules": "filters/rules", "stages": "defence"}
"""The parts of the package whose tests have another name."""


def changed_files(root: Path, commit: str) -> list[Path]:
    """Return the files that differ from a commit, new and deleted ones included."""
    edited = ["git", "diff", "-z", "--name-only", "--no-renames", commit, "--"]
    new = ["git", "ls-files", "-z", "--others", "--exclude-standard"]
    listing = "".join(subprocess.check_output(command, cwd=root, encoding="utf-8") for command in (edited, new))
    return [Path(name) for name in listing.split("\0") if name]


def tests_for(root: Path, files: Iterable[Path]) -> list[Path]:
    """Return the files and folders of tests for some files; none of them lies inside another."""
    found = {test for file in files for test in _tests_of(root, file) if (root / test).exists()}
    return sorted(test for test in found if found.isdisjoint(test.parents))


def _tests_of(root: Path, file: Path) -> list[Path]:
    if file.is_relative_to(_PACKAGE):
        return [_mirror(root, file), *_tests_importing(root, file)]
    if file.is_relative_to(_TESTS) and file.match("test_*.py"):
        return [file]
    if file.name == "conftest.py":
        return [file.parent]
    if file.suffix == ".md":
        return [_TESTS / "docs"]
    return _tests_naming(root, file)


def _mirror(root: Path, source: Path) -> Path:
    """Return the tests with a source file's name, or else those of the nearest package around it."""
    first, *others = source.relative_to(_PACKAGE).with_suffix("").parts
    if (root / _TESTS / f"test_{first}.py").exists():
        return _TESTS / f"test_{first}.py"
    mirrored = _TESTS.joinpath(_ELSEWHERE.get(first, first), *others)
    return next(folder for folder in (mirrored, *mirrored.parents) if (root / folder).is_dir())


def _tests_naming(root: Path, file: Path) -> list[Path]:
    """Return the test files that have a file's path or dotted name in their text, or import it."""
    names = (file.as_posix(), _module(file))
    return [test for test, text in _texts(root).items() if any(name in text for name in names)] + _tests_importing(root, file)


def _tests_importing(root: Path, file: Path) -> list[Path]:
    """Return the test files that import a module itself, and not only what its package exports."""
    module = _module(file)
    return [test for test, text in _texts(root).items() if module in _imports(text)]


def _module(file: Path) -> str:
    return ".".join((*file.parent.parts, file.stem))


@functools.cache
def _texts(root: Path) -> dict[Path, str]:
    return {test.relative_to(root): test.read_text(encoding="utf-8") for test in (root / _TESTS).rglob("test_*.py")}


@functools.cache
def _imports(text: str) -> set[str]:
    """Return "a.b" and "a.b.c" for each ``from a.b import c``, since either may be the module."""
    found = re.findall(r"from ([\w.]+) import (\([^)]*\)|.*)", text)
    return {name for module, names in found for last in re.findall(r"\w+", names) for name in (module, f"{module}.{last}")}


def main() -> None:
    """Print the tests on one line."""
    parser = argparse.ArgumentParser(prog="python -m scripts.changed_tests", description=__doc__)
    parser.add_argument("commit", nargs="?", default="HEAD")
    options = parser.parse_args()
    try:
        tests = tests_for(ROOT, changed_files(ROOT, options.commit))
    except subprocess.CalledProcessError:
        parser.error(f"SINCE must be a commit, got {options.commit!r}")
    print(f"Tests for what has changed since {options.commit}:", *(tests or ["none"]), file=sys.stderr)
    print(*(test.as_posix() for test in tests))


if __name__ == "__main__":
    main()
