"""`robustcomp report`: what a folder of records shows, as one self-contained page, with its tables and pictures as files.

Builds on `records` and `scenario`, and on the names in `problems`. It starts no run.
"""

from __future__ import annotations

from pathlib import Path

from flwr_robustcomp._internal.files import foreign_link, replace_file
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.simulations.report.differences import pairs
from flwr_robustcomp.simulations.report.export import Format, check_format, export_figures, export_tables
from flwr_robustcomp.simulations.report.page import chapters, left_out, render_page, render_pairs
from flwr_robustcomp.simulations.report.study import read_study
from flwr_robustcomp.simulations.report.trial import verdict_of

__all__ = ["PAGE_FILE", "PAIRS_FILE", "report", "side_by_side"]

PAGE_FILE = "report.html"
"""The page, in the folder of the records."""

PAIRS_FILE = "side-by-side.html"
"""The page that holds a folder against another one, in the second of them."""

_LONGEST = 2000
"""Characters of a printed line: names in a record may be of any length."""


def report(
    folder: Path,
    *,
    csv: Path | None = None,
    latex: Path | None = None,
    figures: Format | None = None,
) -> tuple[Path, list[str], list[Path]]:
    """Write the report of a folder; an unfinished comparison is reported as far as it got.

    Parameters
    ----------
    folder : Path
        That `robustcomp compare`, `run` or `reproduce` wrote to.
    csv, latex : Path, optional
        Folders for the tables in these forms.
    figures : {"svg", "pdf", "png"}, optional
        Also draw the pictures, into ``FOLDER/figures``.

    Returns
    -------
    page : Path
        ``FOLDER/report.html``.
    words : list of str
        The summaries, and what could not be read; fit to be printed, whatever the folder calls its runs.
    files : list of Path
        Everything else that was written.

    Raises
    ------
    ConfigurationError
        If the folder holds no record, or something cannot be written, or a folder to write to is a link inside it.
    """
    check_format(figures)
    study = read_study(folder)
    trial = verdict_of(study)
    parts = chapters(study, trial)
    pictures = None if figures is None else folder / "figures"
    # A link on the way, in a folder that somebody else made, would have everything written where they like.
    for name, target in (("csv", csv), ("latex", latex), ("figures", pictures)):
        if target is not None and (link := foreign_link(target, folder)):
            raise ConfigurationError(f"{name} must go to a folder of its own, got a link at {str(link)!r}")
    page = _write(folder, PAGE_FILE, render_page(study, parts, trial))
    files: list[Path] = []
    if csv is not None:
        files += export_tables(parts, csv, "csv")
    if latex is not None:
        files += export_tables(parts, latex, "tex")
    if figures is not None and pictures is not None:
        files += export_figures(parts, pictures, figures)
    words = [*(trial.lines if trial else ()), *(line for part in parts for line in part.words), *left_out(study)]
    return page, [printable(line, _LONGEST) for line in words], files


def side_by_side(first: Path, second: Path) -> tuple[Path, list[str]]:
    """Write a page that shows what two folders have in common, for example before and after a change.

    Parameters
    ----------
    first, second : Path
        Folders that `robustcomp compare`, `run` or `reproduce` wrote to.

    Returns
    -------
    page : Path
        ``SECOND/side-by-side.html``.
    words : list of str
        What ended better, worse and alike in the second one; fit to be printed.

    Raises
    ------
    ConfigurationError
        If a folder holds no record, they have no comparison in common, or the page cannot be written.
    """
    names = (first.name, second.name) if first.name != second.name else (str(first), str(second))
    shown = (printable(names[0]), printable(names[1]))
    found = [pair for pair in pairs(read_study(first), read_study(second), shown) if pair.rows]
    if not found:
        raise ConfigurationError(f"folders must have finished runs in common, got {str(first)!r} and {str(second)!r}")
    page = _write(second, PAIRS_FILE, render_pairs(found, shown))
    return page, [printable(pair.words, _LONGEST) for pair in found]


def _write(folder: Path, name: str, page: str) -> Path:
    try:
        replace_file(folder / name, page.encode("utf-8"))
    except OSError as error:
        raise ConfigurationError(f"folder must be writable, got {str(folder)!r}: {error.strerror}") from error
    return folder / name
