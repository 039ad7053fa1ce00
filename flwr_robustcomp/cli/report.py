"""`robustcomp report`: write an HTML report of recorded runs."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from flwr_robustcomp.cli.console import QUIET, end_quickly, say, speak
from flwr_robustcomp.errors import ConfigurationError

__all__ = ["report_command"]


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
