"""Export of a report's tables and charts, and of the table of all runs.

Labels are plain text, never mathematics. In CSV, text that starts with ``=``, ``+``, ``-`` or ``@`` gets a leading apostrophe.
Non-Latin labels need XeLaTeX or LuaLaTeX.
"""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, get_args

from flwr_robustcomp._internal.files import open_regular, replace_file
from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.observers.charts import specs as charts
from flwr_robustcomp.observers.charts.canvas import converter, printed
from flwr_robustcomp.observers.records.round_record import volume
from flwr_robustcomp.observers.records.schema import BY_ROUND
from flwr_robustcomp.simulations.records.deployments import AS_DEPLOYED
from flwr_robustcomp.simulations.report.curves import Sweep
from flwr_robustcomp.simulations.report.heatmap import heat_chart
from flwr_robustcomp.simulations.report.page import Chapter
from flwr_robustcomp.simulations.report.section import Run, Section, Study
from flwr_robustcomp.simulations.report.tables import Block, Table
from flwr_robustcomp.simulations.scenario.suite import SuiteCell, shown

Format = Literal["svg", "pdf", "png"]
"""The file formats of exported charts."""

_LONGEST_NAME = 200
"""The most characters in a file name's stem; common file systems allow 255 bytes."""

_CHART_WIDTH = 440
"""The width of a chart in pixels, at which its text stays legible in one column of a paper."""

_WRITTEN = ".written"
"""Lists the files that the last export wrote to a folder, so that the next one removes none of the user's."""

_WHITE_BACKGROUND = '<rect width="100%" height="100%" fill="white"/>'


def check_format(figures: str | None) -> None:
    """Raise `ConfigurationError` unless ``figures`` is None or a supported chart format."""
    require(figures is None or figures in get_args(Format), "figures", figures, f"one of {', '.join(get_args(Format))}")


def file_name(*parts: str) -> str:
    """Join the parts into a lower-case ASCII file name that is valid on every platform.

    The placeholder for a deployment's strategy, compressor and attack tells no two files apart, so it is left out.
    """
    name = re.sub(r"[^a-z0-9.=]+", "-", "-".join(parts).lower())
    return name.replace(f"-{AS_DEPLOYED.name}", "").strip("-")[:_LONGEST_NAME]


def export_tables(
    chapters: Sequence[Chapter],
    folder: Path,
    ending: Literal["csv", "tex"],
    further: Sequence[tuple[str, Table]] = (),
    *,
    only_results: bool = False,
) -> list[Path]:
    """Write each table of a report to ``folder`` as ``COMPARISON-TABLE.csv`` or ``.tex``; return the files.

    ``further`` has the tables that belong to no chapter, each with the prefix of its file. ``only_results`` takes from
    each chapter only the table of its final results.
    """
    write: Callable[[Table], str] = Table.csv if ending == "csv" else Table.latex
    tables = []
    for chapter in chapters:
        own = [chapter.heat.table] if only_results else chapter.tables
        tables += [(chapter.section.name, table) for table in own]
    paths: list[Path] = []
    for prefix, table in (*tables, *further):
        path = _unused(folder / f"{file_name(prefix, table.name)}.{ending}", paths)
        _save(path, write(replace(table, name=path.stem)).encode())  # its label in LaTeX, which no other file may have
        paths.append(path)
    return paths


def export_figures(chapters: Sequence[Chapter], folder: Path, ending: Format, sweeps: Sequence[Sweep] = ()) -> list[Path]:
    """Save a report's heat maps and charts to ``folder`` as ``COMPARISON-CHART.ENDING``, in light colours; return the files."""
    paths: list[Path] = []

    def save(prefix: str, title: str, svg: str) -> None:
        paths.append(_unused(folder / f"{file_name(prefix, title)}.{ending}", paths))
        _save(paths[-1], _picture(svg, ending))

    def save_blocks(prefix: str, blocks: Sequence[Block[charts.Panel]]) -> None:
        for block in blocks:
            for panel in block.charts:
                save(prefix, panel.name, charts.drawing(charts.specification(panel), width=_CHART_WIDTH))

    for chapter in chapters:
        width = 240 + 90 * len(chapter.heat.columns)
        save(chapter.section.name, "heat-map", charts.drawing(heat_chart(chapter.heat), width=width))
        for blocks in chapter.blocks.values():
            save_blocks(chapter.section.name, blocks)
    for sweep in sweeps:
        save_blocks(sweep.name, sweep.blocks)
    return paths


def remove_outdated(folder: Path, written: Sequence[Path]) -> None:
    """Remove the files that the last call named as ``written`` to a folder, and this one does not."""
    names = {path.name for path in written}
    with contextlib.suppress(OSError):  # there is no list yet
        with open_regular(folder / _WRITTEN) as file:
            outdated = set(file.read().decode(errors="replace").split()) - names
        for path in folder.iterdir():
            if path.name in outdated:
                path.unlink()
    _save(folder / _WRITTEN, "\n".join(sorted(names)).encode())


def _unused(path: Path, written: Sequence[Path]) -> Path:
    """Return ``path``, with a number appended if it is in ``written``; different titles can give the same file name."""
    numbered = (path.with_stem(f"{path.stem}-{number}") for number in itertools.count(2))
    return next(candidate for candidate in itertools.chain([path], numbered) if candidate not in written)


def _picture(svg: str, ending: Format) -> bytes:
    svg = printed(svg)
    match ending:
        case "svg":
            return svg.encode()
        case "pdf":
            return bytes(converter().svg_to_pdf(svg))
        case "png":  # without a background, the renderer turns a translucent band grey
            return bytes(converter().svg_to_png(svg.replace(">", f">{_WHITE_BACKGROUND}", 1), scale=3))


def _save(path: Path, data: bytes) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        replace_file(path, data)
    except OSError as error:
        raise ConfigurationError(f"folder must be writable, got {str(path.parent)!r}: {error.strerror}") from error


_LAST = ("bytes_up", "bytes_down", "seconds", "warnings")


def run_table(study: Study) -> Table:
    """Return a row for each planned run. A value that is missing or not finite leaves its cell empty."""
    rows = []
    for section in study.sections:
        finished = {run.cell: run for run in section.runs}
        rows += [_row(section, cell, finished.get(cell)) for cell in section.cells if section.owns(cell)]
    header = [*dict.fromkeys(name for row in rows for name in row if name not in _LAST), *_LAST]
    texts = [["" if row.get(name) is None else shown(row[name]) for name in header] for row in rows]
    return Table("runs", "Every run", header, texts)


def _row(section: Section, cell: SuiteCell, run: Run | None) -> dict[str, Any]:
    row: dict[str, Any] = {
        "suite": section.suite or section.name,
        "run": cell.scenario.key,
        **vars(cell.group),
        **section.swept,
    }
    row |= {"seed": cell.scenario.seed, "rounds": cell.scenario.rounds, "warnings": "; ".join(section.caveats.get(cell, ()))}
    if run is None:
        return row | {"status": "failed" if cell in section.failed else "unfinished"}
    row["status"] = "diverged" if section.final([run]).diverged else "finished"
    last = run.latest
    for name in (section.metric, *last):
        if is_number(last.get(name)) and (name not in BY_ROUND or name == "virtual_seconds"):
            row.setdefault(name, last[name])
    traffic = volume(run.records)
    return row | {"bytes_up": traffic.up, "bytes_down": traffic.down, "seconds": run.cost.get("seconds")}
