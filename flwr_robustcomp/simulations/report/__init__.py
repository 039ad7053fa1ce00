"""`robustcomp report`: turn a folder of records into one self-contained HTML page, and export its tables and charts.

Builds on `records` and `scenario`, and on the names in `problems`. It starts no run.
"""

from __future__ import annotations

from pathlib import Path

from flwr_robustcomp._internal.files import foreign_link, replace_file
from flwr_robustcomp.construction import replaced
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.observers.charts.canvas import can_draw
from flwr_robustcomp.simulations.report.curves import sweeps
from flwr_robustcomp.simulations.report.differences import pairs
from flwr_robustcomp.simulations.report.export import (
    Format,
    check_format,
    export_figures,
    export_tables,
    remove_outdated,
    run_table,
)
from flwr_robustcomp.simulations.report.page import chapters, left_out, render_page, render_pairs
from flwr_robustcomp.simulations.report.study import read_study
from flwr_robustcomp.simulations.report.trial import verdict_of

__all__ = ["PAGE_FILE", "PAIRS_FILE", "PAPER_FOLDER", "report", "report_for_paper", "side_by_side"]

PAGE_FILE = "report.html"
"""The report's file name, in the folder of the records."""

PAIRS_FILE = "side-by-side.html"
"""The file name of the page that compares two result folders. The page is written into the second folder."""

PAPER_FOLDER = "tables-and-figures"
"""The folder beside the records for a comparison's main tables and figures."""

_PAPER_TOPICS = ("rounds", "backdoor")

_LONGEST = 2000
"""The most characters in a printed summary line, since names in a record may have any length."""


def report(
    folder: Path,
    *,
    csv: Path | None = None,
    latex: Path | None = None,
    figures: Format | None = None,
) -> tuple[Path, list[str], list[Path]]:
    """Write the HTML report of a folder of records. Unfinished comparisons are reported with their finished runs.

    Parameters
    ----------
    folder : Path
        The output folder of `robustcomp compare`, `run`, `trial` or `reproduce`.
    csv, latex : Path, optional
        Folders to export the tables to, in these formats.
    figures : {"svg", "pdf", "png"}, optional
        Also save the charts in this format, to ``FOLDER/figures``.

    Returns
    -------
    page : Path
        ``FOLDER/report.html``.
    words : list of str
        Lines to print, escaped for a terminal: the findings, and a notice of any unreadable lines in the records.
    files : list of Path
        The exported files.

    Raises
    ------
    ConfigurationError
        If the folder holds no record, a file cannot be written, or an export would follow a symbolic link in the folder.
    """
    check_format(figures)
    study = read_study(folder)
    trial = verdict_of(study)
    parts = chapters(study, trial)
    pictures = None if figures is None else folder / "figures"
    for name, target in (("csv", csv), ("latex", latex), ("figures", pictures)):
        if target is not None:
            _check_own(name, target, folder)
    page = _write(folder, PAGE_FILE, render_page(study, parts, trial))
    files: list[Path] = []
    swept = sweeps(study)
    swept_tables = [(sweep.name, block.table) for sweep in swept for block in sweep.blocks]
    if csv is not None:
        files += export_tables(parts, csv, "csv", [*swept_tables, ("", run_table(study))])
    if latex is not None:
        files += export_tables(parts, latex, "tex", swept_tables)
    if figures is not None and pictures is not None:
        files += export_figures(parts, pictures, figures, swept)
    words = [*trial.lines] if trial else []
    for part in parts:
        if part.section.swept:
            words.append(f"{part.section.title}:")
        words += [*part.words, *part.section.footnotes]
    words += left_out(study)
    return page, [printable(line, _LONGEST) for line in words], files


def report_for_paper(folder: Path) -> Path:
    """Write a folder's report, and its main tables and figures to `PAPER_FOLDER`; return the page.

    The tables are CSV and LaTeX, and the figures PDF. A process that cannot draw leaves the figures out.
    """
    study = read_study(folder)
    trial = verdict_of(study)
    parts, swept, target = chapters(study, trial), sweeps(study), folder / PAPER_FOLDER
    _check_own("tables and figures", target, folder)
    page = _write(folder, PAGE_FILE, render_page(study, parts, trial))
    current = [part for part in parts if part.section.runs and part.section.suite]  # others are left from earlier settings
    main = [replaced(part, blocks={topic: part.blocks[topic] for topic in _PAPER_TOPICS}) for part in current]
    swept_tables = [(sweep.name, block.table) for sweep in swept for block in sweep.blocks]
    files = export_tables(main, target, "csv", [*swept_tables, ("", run_table(study))], only_results=True)
    files += export_tables(main, target, "tex", swept_tables, only_results=True)
    if can_draw():
        files += export_figures(main, target, "pdf", swept)
    remove_outdated(target, files)
    return page


def _check_own(name: str, target: Path, folder: Path) -> None:
    """Refuse a symbolic link, with which an untrusted folder could redirect the exports anywhere."""
    if link := foreign_link(target, folder):
        raise ConfigurationError(f"{name} must go to a folder of its own, got a link at {str(link)!r}")


def side_by_side(first: Path, second: Path) -> tuple[Path, list[str]]:
    """Write a page that compares the results in two folders of records, for example before and after a change.

    Returns
    -------
    page : Path
        ``SECOND/side-by-side.html``.
    words : list of str
        For each comparison, the number of better, worse and similar results in ``second``; escaped for a terminal.

    Raises
    ------
    ConfigurationError
        If a folder holds no record, the two share no comparison, or the page cannot be written.
    """
    names = (first.name, second.name) if first.name != second.name else (str(first), str(second))
    shown = (printable(names[0]), printable(names[1]))
    shared = [pair for pair in pairs(read_study(first), read_study(second), shown) if pair.rows]
    if not shared:
        raise ConfigurationError(f"folders must have finished runs in common, got {str(first)!r} and {str(second)!r}")
    page = _write(second, PAIRS_FILE, render_pairs(shared, shown))
    return page, [printable(pair.words, _LONGEST) for pair in shared]


def _write(folder: Path, name: str, page: str) -> Path:
    try:
        replace_file(folder / name, page.encode("utf-8"))
    except OSError as error:
        raise ConfigurationError(f"folder must be writable, got {str(folder)!r}: {error.strerror}") from error
    return folder / name
