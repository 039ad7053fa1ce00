"""Holds the quickstart's server between two rounds, so that what happens to a node falls in a known round on any machine."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.harness.deployment.superlink import Run, wait_for

_HOLD = """

def global_evaluate(server_round, arrays, evaluate=global_evaluate):
    import pathlib, time

    pause = pathlib.Path({folder!r}, str(server_round))
    while pause.exists():
        pause.with_suffix(".reached").touch()
        time.sleep(0.05)
    return evaluate(server_round, arrays)
"""


class Pauses:
    """Makes a copy of the quickstart wait after these rounds. No message is under way then."""

    def __init__(self, app: Path, rounds: Collection[int]) -> None:
        self._folder = app.with_name("pauses")
        self._folder.mkdir()
        for round_ in rounds:
            (self._folder / str(round_)).touch()
        with (app / "quickstart" / "server_app.py").open("a", encoding="utf-8") as server:
            server.write(_HOLD.format(folder=str(self._folder)))

    @contextmanager
    def after(self, run: Run, round_: int) -> Iterator[None]:
        """Wait for a pause, and end it on leaving."""
        pause = self._folder / str(round_)
        wait_for(lambda: run.has_made(pause.with_suffix(".reached")), f"the end of round {round_}")
        yield
        pause.unlink()
