"""`robustcomp report` and `watch`: show recorded runs."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import RenderableType
from rich.live import Live

from flwr_robustcomp.cli import console
from flwr_robustcomp.cli.console import QUIET, end_quickly, say, speak
from flwr_robustcomp.errors import ConfigurationError

if TYPE_CHECKING:
    from flwr_robustcomp.observers.watch.watched import Watched


def report_command(
    folder: Annotated[Path, typer.Argument(help="Folder that compare, run or reproduce wrote to.")],
    against: Annotated[
        Path | None, typer.Argument(help="A second such folder: shows both side by side instead.", show_default=False)
    ] = None,
    csv: Annotated[Path | None, typer.Option(help="Folder for every table as CSV.")] = None,
    latex: Annotated[Path | None, typer.Option(help="Folder for every table as LaTeX (booktabs).")] = None,
    figures: Annotated[str | None, typer.Option(help="svg, pdf or png: also save every chart, into FOLDER/figures.")] = None,
    quiet: Annotated[bool, QUIET] = False,
    verbose: Annotated[bool, typer.Option("-v", "--verbose", help="Also name every file that was written.")] = False,
) -> None:
    """Write a self-contained HTML report of a folder's runs, finished or not, or of two folders side by side.

    robustcomp report out/suite
    robustcomp report out/before out/after
    """
    from flwr_robustcomp.simulations.report import report, side_by_side

    speak(quiet=quiet, verbose=verbose)
    end_quickly()
    files: list[Path] = []
    if against is not None:
        given = next((name for name, value in (("csv", csv), ("latex", latex), ("figures", figures)) if value), None)
        if given:
            raise ConfigurationError(f"--{given} is for the report of one folder, got two")
        page, words = side_by_side(folder, against)
    else:
        page, words, files = report(folder, csv=csv, latex=latex, figures=figures)  # type: ignore[arg-type]  # checked there
    exported = f" and {len(files)} files" if files else ""
    say(*words, "", f"report: {page}{exported}", *(f"  {file}" for file in files if verbose))


def watch_command(
    folder: Annotated[Path, typer.Argument(help="Folder that run, compare or an app's Recorder writes to.")],
    tui: Annotated[bool, typer.Option("--tui", help="Show it in this terminal; into a file or a pipe, once.")] = False,
    port: Annotated[int, typer.Option(help="Port of the page; 0 picks a free one.")] = 0,
    host: Annotated[
        str, typer.Option(help="Address to listen on. The page has no password: others reach it if you change this.")
    ] = "127.0.0.1",
) -> None:
    """Watch a run or a comparison, live or afterwards, in the browser or the terminal."""
    from flwr_robustcomp.observers.watch.server import WatchServer
    from flwr_robustcomp.observers.watch.watched import Watched

    watched = Watched(folder)
    try:
        if tui:
            _in_terminal(watched)
            return
        with WatchServer(watched, host, port) as server:
            console.out.print(f"watching {folder} at {server.url} (Ctrl-C ends)", highlight=False, soft_wrap=True, markup=False)
            server.serve_forever()
    except KeyboardInterrupt:
        return


def _in_terminal(watched: Watched) -> None:
    if not console.out.is_terminal:
        console.out.print(_screen(watched))
        return
    with Live(_screen(watched), console=console.out, auto_refresh=False, screen=True) as live:
        while True:
            time.sleep(1)
            watched.update()
            live.update(_screen(watched), refresh=True)


def _screen(watched: Watched) -> RenderableType:
    """Return the terminal view of the run that most recently recorded a round."""
    from flwr_robustcomp.observers.watch.answers import view_of
    from flwr_robustcomp.observers.watch.terminal import screen

    return screen(view_of(watched.latest)) if watched.latest else watched.trouble or "no round yet"
