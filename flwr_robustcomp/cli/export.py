"""`robustcomp export`: write a checkpoint's model as a file of weights."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from flwr_robustcomp.checkpoints.export import export_model
from flwr_robustcomp.cli.console import say

__all__ = ["export_command"]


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
