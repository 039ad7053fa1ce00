"""``make release-check``: whether this clone can be released as it stands, and the notes of the release, cut from CHANGELOG.md.

One run names everything that is missing. The files of the release are built last, because that takes minutes.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from scripts import wheels

__all__ = ["faults_in_files", "faults_in_git", "main", "notes"]

ROOT = Path(__file__).parents[1]

_VERSIONS = {
    "pyproject.toml": r'^version = "(.*)"$',
    "flwr_robustcomp/_internal/version.py": r'^__version__ = "(.*)"$',
    "CITATION.cff": r"^version: (.*)$",
}
"""The line that has the version, by file."""

_SECTIONS = re.compile(r"^## \[(.+?)\](?: - (\d{4}-\d\d-\d\d))?\n(.*?)(?=^## |\Z)", re.MULTILINE | re.DOTALL)
_LINK_IN_CLONE = re.compile(r"\[([^]]*)\]\((?!https?:)([^)]*)\)")


def faults_in_files(root: Path = ROOT) -> Iterator[str]:
    """Yield what the files of a clone lack for a release, a line each: one version in all of them, its date, its changes."""
    version = _version(root)
    for file in _VERSIONS:
        if (other := _version(root, file)) != version:
            yield f"{file} has version {other}, and pyproject.toml has {version}"
    sections = _sections(root)
    date, changes = sections.get(version, ("", ""))
    if not (date and changes):
        yield f"CHANGELOG.md has no section '## [{version}] - YYYY-MM-DD' with changes"
    elif f"\ndate-released: {date}\n" not in (root / "CITATION.cff").read_text(encoding="utf-8"):
        yield f"CITATION.cff has not the date of CHANGELOG.md, date-released: {date}"
    if sections.get("Unreleased", ("", ""))[1]:
        yield f"CHANGELOG.md has changes under Unreleased, which belong to {version}"


def faults_in_git(root: Path = ROOT) -> Iterator[str]:
    """Yield what Git has against a release: changes that are not committed, or a tag that is taken."""
    if _git(root, "status", "--porcelain"):
        yield "some changes are not committed"
    if tag := _git(root, "tag", "--list", f"v{_version(root)}"):
        yield f"the tag {tag} exists"


def notes(root: Path = ROOT) -> str:
    """Return what CHANGELOG.md says of this version. Links into the clone become paths, which can be read anywhere."""
    version = _version(root)
    changes = _LINK_IN_CLONE.sub(r"\1: \2", _sections(root)[version][1])
    return f"flwr_robustcomp {version}\n\n{changes}\n"


def main(arguments: Sequence[str] | None = None) -> None:
    """Check everything, build and try the files of the release, write its notes, and print the command that makes the tag."""
    parser = argparse.ArgumentParser(prog="python -m scripts.release", description=str(__doc__).partition("\n")[0])
    parser.add_argument("--out", type=Path, default=Path("out/dist"), help="folder for the notes and the files")
    out = parser.parse_args(arguments).out
    if faults := [*faults_in_files(), *faults_in_git()]:
        sys.exit("\n".join(f"not ready: {fault}" for fault in faults))
    wheels.main(["--out", str(out)])
    (out / "notes.md").write_text(notes(), encoding="utf-8")
    print(f"== ready: git tag --annotate v{_version(ROOT)} --cleanup=whitespace --file {out / 'notes.md'}")


def _version(root: Path, file: str = "pyproject.toml") -> str:
    found = re.search(_VERSIONS[file], (root / file).read_text(encoding="utf-8"), re.MULTILINE)
    return found[1] if found else "none"


def _sections(root: Path) -> dict[str, tuple[str, str]]:
    """Return date and text of each version in CHANGELOG.md; what is not released has no date."""
    text = (root / "CHANGELOG.md").read_text(encoding="utf-8")
    return {version: (date, changes.strip()) for version, date, changes in _SECTIONS.findall(text)}


def _git(root: Path, *arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=True).stdout.strip()


if __name__ == "__main__":
    main()
