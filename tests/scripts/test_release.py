"""`make release-check` finds what a release lacks, and the repository has one version everywhere."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from scripts.release import ROOT, faults_in_files, faults_in_git, notes

FILES = ("pyproject.toml", "CITATION.cff", "CHANGELOG.md", "flwr_robustcomp/_internal/version.py")


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """Return a folder with the files that have to agree, in Git, with a release's changelog."""
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    (tmp_path / "flwr_robustcomp/_internal").mkdir(parents=True)
    for file in FILES:
        shutil.copy(ROOT / file, tmp_path / file)
    head, _, released = (tmp_path / "CHANGELOG.md").read_text(encoding="utf-8").partition("## [Unreleased]\n")
    (tmp_path / "CHANGELOG.md").write_text(f"{head}## [Unreleased]\n\n{released[released.index('## [') :]}", encoding="utf-8")
    git(tmp_path, "init", "--quiet")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "--quiet", "--message", "all")
    return tmp_path


def git(folder: Path, *arguments: str) -> None:
    who = ("-c", "user.name=somebody", "-c", "user.email=somebody@example.org")
    subprocess.run(["git", *who, *arguments], cwd=folder, check=True)


def replace(file: Path, old: str, new: str) -> None:
    text = file.read_text(encoding="utf-8")
    assert old in text
    file.write_text(text.replace(old, new, 1), encoding="utf-8")


def test_a_clone_with_one_version_everywhere_is_ready(clone: Path) -> None:
    assert [*faults_in_files(clone), *faults_in_git(clone)] == []


@pytest.mark.parametrize(
    ("file", "old", "new", "fault"),
    [
        ("flwr_robustcomp/_internal/version.py", '__version__ = "', '__version__ = "9', "version.py has version 9"),
        ("CITATION.cff", "date-released: 20", "date-released: 19", "CITATION.cff has not the date"),
        ("pyproject.toml", 'version = "', 'version = "9', "CHANGELOG.md has no section '## [9"),
        ("CHANGELOG.md", "## [Unreleased]\n", "## [Unreleased]\n\n- More.\n", "changes under Unreleased"),
    ],
)
def test_what_does_not_agree_is_named(clone: Path, file: str, old: str, new: str, fault: str) -> None:
    replace(clone / file, old, new)
    assert any(fault in found for found in faults_in_files(clone))
    assert list(faults_in_git(clone)) == ["some changes are not committed"]


def test_a_version_is_released_once(clone: Path) -> None:
    version = notes(clone).split()[1]
    git(clone, "tag", f"v{version}")
    assert list(faults_in_git(clone)) == [f"the tag v{version} exists"]


def test_notes_are_the_section_of_the_version_with_paths_for_links(clone: Path) -> None:
    (clone / "CHANGELOG.md").write_text(
        "## [Unreleased]\n\n## [1.0.0] - 2030-01-01\n\n- New ([how](docs/a.md)).\n\n## [0.9.0]\n"
    )
    replace(clone / "pyproject.toml", 'version = "', 'version = "1.0.0"\nformer = "')
    assert notes(clone) == "flwr_robustcomp 1.0.0\n\n- New (how: docs/a.md).\n"
