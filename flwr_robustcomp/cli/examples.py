"""Paths of the example simulation files and Flower apps that ship with the package."""

from __future__ import annotations

from pathlib import Path

__all__ = ["or_example", "shipped"]


def shipped(path: str | Path) -> Path:
    """Locate a repository file that ships with the package: in the installed wheel (see hatch_build.py), or in the clone."""
    copies = Path(__file__).with_name("shipped")
    return (copies if copies.is_dir() else Path(__file__).parents[2]) / path


def or_example(path: Path) -> Path:
    """Resolve ``examples/NAME`` to the bundled example if there is no local ``examples`` folder; return other paths as is."""
    is_example = path.parent == Path("examples") and not path.parent.exists() and shipped(path).is_file()
    return shipped(path) if is_example else path
