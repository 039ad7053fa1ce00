"""`robustcomp watch`: live view of a run or a comparison."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import RenderableType
from rich.live import Live

from flwr_robustcomp.cli import console

if TYPE_CHECKING:
    from flwr_robustcomp.observers.watch.watched import Watched

__all__ = ["watch_command"]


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
