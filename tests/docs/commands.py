"""Shell lines of the documentation, held against the command line, the Makefile and pyproject.toml; some of them are run."""

from __future__ import annotations

import io
import re
import shlex
import sys
import tomllib
from contextlib import redirect_stderr, redirect_stdout

import click
import pytest
import typer.main
from rich.console import Console

from flwr_robustcomp.cli import app, console, main
from tests.docs.blocks import ROOT

OTHER_PROGRAMS = {"cd", "export", "flower-supernode", "flwr", "git", "patch", "pytest", "python"}
"""Programs whose lines are neither run nor parsed."""


def lines(text: str) -> list[list[str]]:
    """Return the commands of a block as words, without comments and without assignments before them."""
    found = []
    for line in text.replace("\\\n", " ").splitlines():
        words = shlex.split(line, comments=True)
        while words and re.fullmatch(r"[A-Z_]+=.*", words[0]):
            words = words[1:]
        if words:
            found.append(words)
    return found


def check(words: list[str]) -> None:
    """Raise unless a command could be run as it stands."""
    program, *arguments = words
    if program == "robustcomp":
        _parse(arguments)
    elif program == "make":
        targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(encoding="utf-8"), flags=re.MULTILINE))
        named = {word for word in arguments if not re.fullmatch(r"[A-Z_]+=.*", word)}
        assert targets.issuperset(named), f"no target in {arguments}"
    elif program == "pip":
        extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
        groups = re.findall(r"\[([^\]]*)\]", " ".join(arguments))
        assert all(extra in extras for group in groups for extra in group.split(",")), f"no such extra in {arguments}"
    else:
        assert program in OTHER_PROGRAMS, f"{program!r} is not known to tests/docs/commands.py"


def _parse(arguments: list[str]) -> None:
    """Parse as typer does, without running anything: every option exists and every value has its type."""
    group = typer.main.get_command(app)
    assert isinstance(group, click.Group)
    name, command, rest = group.resolve_command(click.Context(group), arguments)
    assert command is not None
    command.make_context(name, rest)


def run(words: list[str]) -> str:
    """Run a `robustcomp` command in this process, and return what it printed."""
    printed, complaints = io.StringIO(), io.StringIO()
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(printed), redirect_stderr(complaints):
        patch.setattr(sys, "argv", words)
        patch.setattr(console, "out", Console(width=140))
        with pytest.raises(SystemExit) as ended:
            main()
    assert not ended.value.code, f"{shlex.join(words)}: {complaints.getvalue()}"
    return printed.getvalue()


def agrees(shown: str, printed: str) -> bool:
    """Whether every line of ``shown`` was printed. Figures may differ: curves depend on the processor."""
    return _lines(shown) <= _lines(printed)


_NUMBER = re.compile(r"\d[\d,]*(?:\.\d+)?(?:e[-+]?\d+)?")


def _lines(text: str) -> set[tuple[str, ...]]:
    return {tuple(line.split()) for line in _NUMBER.sub("#", text).splitlines() if line.strip()}
