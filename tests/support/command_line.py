"""The command line's entry point called in this process: the same code, without a second's imports."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

Main = Callable[..., "subprocess.CompletedProcess[str]"]
"""Takes arguments, and returns status and output."""


def caller(folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Main:
    """Return a function that calls the command line from a folder."""
    from flwr_robustcomp import cli

    def call(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
        monkeypatch.chdir(folder)
        monkeypatch.setattr(sys, "argv", ["robustcomp", *map(str, arguments)])
        monkeypatch.setattr(sys, "path", list(sys.path))  # the command adds its folder
        with pytest.raises(SystemExit) as ended:
            cli.main()
        captured = capsys.readouterr()
        return subprocess.CompletedProcess(sys.argv, int(ended.value.code or 0), captured.out, captured.err)

    return call
