"""The example scenarios, suites and apps that ship with the package."""

from __future__ import annotations

from pathlib import Path

__all__ = ["or_example", "shipped"]


def shipped(path: str | Path) -> Path:
    """Return where a file of the repository is: in a wheel's copy, which hatch_build.py lists, or in the clone."""
    copies = Path(__file__).with_name("shipped")
    return (copies if copies.is_dir() else Path(__file__).parents[2]) / path


def or_example(path: Path) -> Path:
    """Return the path, or for ``examples/NAME`` the shipped example if the current folder has no ``examples``."""
    is_example = path.parent == Path("examples") and not path.parent.exists() and shipped(path).is_file()
    return shipped(path) if is_example else path
