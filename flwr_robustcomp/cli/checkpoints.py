"""`robustcomp export` and `rollback`: the commands on a checkpoint."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from flwr_robustcomp.checkpoints import roll_back
from flwr_robustcomp.checkpoints.export import export_model
from flwr_robustcomp.cli.console import say
from flwr_robustcomp.errors import printable


def export_command(
    folder: Annotated[Path, typer.Argument(help="The folder of Checkpointed.")],
    file: Annotated[Path, typer.Argument(help="The file to write, ending in .safetensors or .npz.")],
    round_: Annotated[int | None, typer.Option("--round", metavar="ROUND", help="A kept round; by default the latest.")] = None,
    best: Annotated[bool, typer.Option("--best", help="The best model that the folder holds.")] = False,
) -> None:
    """Write the model of a kept round, or the best one, as a file of weights. The run need not be stopped."""
    exported = export_model(folder, file, round_=round_, best=best)
    choice = f", {exported.choice}," if exported.choice else ""
    say(f"The model of round {exported.round_}{choice} is in {file}")


def rollback_command(
    folder: Annotated[Path, typer.Argument(help="The folder of Checkpointed. Without options, it is only read.")],
    to: Annotated[int | None, typer.Option(metavar="ROUND", help="A kept round to go on from.")] = None,
    without: Annotated[
        list[str] | None,
        typer.Option(metavar="NODE", help="A site to leave out, by name, id or key. Repeatable."),
    ] = None,
    readmit: Annotated[list[str] | None, typer.Option(metavar="NODE", help="A site to let in again. Repeatable.")] = None,
) -> None:
    """Set a stopped run back to an earlier round, without some of its nodes. Then start the app again."""
    position = roll_back(folder, to, without=without or (), readmit=readmit or ())
    typer.echo(f"The next start goes on after round {position.round_}.")
    typer.echo(f"Earlier rounds: {', '.join(map(str, position.kept)) or 'none'}")
    typer.echo(f"Nodes left out: {', '.join(map(printable, position.without)) or 'none'}")
    if position.abandoned is not None:
        typer.echo(f"The abandoned rounds are in {position.abandoned}")
    if position.lost_metrics:
        typer.echo("The history file is damaged, so the result will lack the metrics of the earlier rounds.")
