"""`robustcomp watch` as it is typed."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
from rich.panel import Panel
from rich.text import Text

from flwr_robustcomp import cli
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.strategies import RoundReport
from tests.support.command_line import Main


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The record of one round."""
    Recorder(tmp_path, name="ward")(RoundReport(1, kept=(1, 2)))
    return tmp_path


def test_into_a_pipe_the_terminal_view_is_printed_once(folder: Path, main: Main) -> None:
    done = main("watch", folder, "--tui")
    assert (done.returncode, done.stdout.count("ward: round 1")) == (0, 1)


def test_control_characters_in_any_name_stay_text(tmp_path: Path, main: Main) -> None:
    name = "a\x1b[2J\x9b\u202e\nb"
    recorder = Recorder(tmp_path, name=name, metric=name, better="higher")
    recorder(RoundReport(1, trimmed={2: 9.0}, threshold=1.0, names={2: name}, seconds={name: 1.0}, alarm=name))
    recorder.evaluated(1, {name: 0.5}, 1.0)
    shown = main("watch", tmp_path, "--tui").stdout
    assert shown.count(ascii(name)[1:-1]) >= 6
    assert all(line.isprintable() for line in shown.split("\n"))


def test_the_console_escapes_styled_text_too(capsys: pytest.CaptureFixture[str]) -> None:
    type(cli.console.out)().print(Panel(Text("\x1b[2J"), title=Text("\x9b")))
    assert all(line.isprintable() for line in capsys.readouterr().out.split("\n"))


@pytest.mark.parametrize("host", ["", "::1", "192.0.2.1", "\N{LATIN SMALL LETTER U WITH DIAERESIS}..b"])
def test_a_host_that_is_none_of_this_machines_is_one_line(folder: Path, main: Main, host: str) -> None:
    done = main("watch", folder, "--host", host)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1)
    assert "error: host" in done.stderr and repr(host) in done.stderr


@pytest.mark.processes
def test_the_page_is_served_until_ctrl_c(folder: Path) -> None:
    command = [sys.executable, "-m", "flwr_robustcomp.cli", "watch", str(folder)]
    with subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=dict(os.environ),
        # A shell starts background jobs with SIGINT ignored, and children inherit that; a terminal does not.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL) and None,
    ) as process:
        try:
            assert process.stdout is not None and process.stderr is not None
            url = re.search(r"http://127\.0\.0\.1:\d+/", process.stdout.readline())
            assert url is not None
            with urllib.request.urlopen(f"{url[0]}state.json", timeout=60) as answer:
                assert b'"name": "ward"' in answer.read()
            process.send_signal(signal.SIGINT)
            assert (process.wait(60), process.stderr.read()) == (0, "")
        finally:
            process.kill()
