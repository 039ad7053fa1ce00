"""`robustcomp compare`: run suites (grids of simulation settings) and compare their results."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.table import Table

from flwr_robustcomp._internal.heap import freeze_imports
from flwr_robustcomp.cli import console
from flwr_robustcomp.cli.assignments import assignments
from flwr_robustcomp.cli.console import (
    BOARD,
    DRY_RUN,
    QUIET,
    SET,
    VERBOSE,
    Bar,
    at_least,
    checking,
    cores,
    import_from_here,
    interruptible,
    say,
    speak,
    telling,
)
from flwr_robustcomp.cli.examples import or_example
from flwr_robustcomp.errors import require

if TYPE_CHECKING:
    from flwr_robustcomp.simulations.comparison.compare import Finding
    from flwr_robustcomp.simulations.runs.reuse import Reuse
    from flwr_robustcomp.simulations.scenario.suite import Group, SuiteCell

__all__ = ["compare_command"]


def compare_command(
    suites: Annotated[list[Path], typer.Argument(help="Suites as TOML, run together.")],
    out: Annotated[Path, typer.Option(help="Folder for the report, tables, figures and the record.")] = Path("out/compare"),
    jobs: Annotated[
        int | None, typer.Option(help="Runs at a time; by default one for each core, or 1 without Ray.", callback=at_least(1))
    ] = None,
    ray_address: Annotated[str | None, typer.Option(help="HOST:PORT of an existing Ray cluster, or auto.")] = None,
    board: Annotated[Path | None, BOARD] = None,
    changes: Annotated[list[str] | None, SET] = None,
    dry_run: Annotated[bool, DRY_RUN] = False,
    quiet: Annotated[bool, QUIET] = False,
    verbose: Annotated[bool, VERBOSE] = False,
) -> None:
    """Compare all combinations of strategies, compressors, attacks, Byzantine counts and seeds."""
    from flwr_robustcomp.observers.records.tensorboard import tensorboard
    from flwr_robustcomp.simulations.comparison.compare import compare, load_suite
    from flwr_robustcomp.simulations.engines.incidents import collecting_warnings
    from flwr_robustcomp.simulations.records.provenance import note_start
    from flwr_robustcomp.simulations.records.redaction import check_arguments
    from flwr_robustcomp.simulations.runs.quiet import quiet_flower
    from flwr_robustcomp.simulations.runs.reuse import Reuse
    from flwr_robustcomp.simulations.runs.sweep import SweepError

    speak(quiet=quiet, verbose=verbose)
    import_from_here()
    check_arguments(changes or [])
    values = assignments("set", changes or [])
    with checking(), quiet_flower(), collecting_warnings() as warnings:  # this reads the data, and builds every strategy
        loaded = {path.stem: load_suite(or_example(path), values, out) for path in suites}
        cells = {name: suite.cells() for name, suite in loaded.items()}
    require(len(loaded) == len(suites), "suites", [p.stem for p in suites], "files of different names")
    total = sum({cell.scenario.key: cell.scenario.rounds for members in cells.values() for cell in members}.values())
    say(*(f"warning: {name}: {line}" for name, suite in loaded.items() for line in suite.unused_settings()))
    say(*(f"warning: {warning}" for warning in warnings))
    if dry_run:
        _say_what_would_run(cells, out)
        return
    names = {cell.scenario.key: f"{name}/{cell.name}" for name, members in cells.items() for cell in members}
    reuse = Reuse()
    freeze_imports()
    try:
        with quiet_flower(), interruptible(out), tensorboard(board, names) as write, Bar("comparing", total) as bar:
            note_start(out, sys.argv[1:], loaded)
            findings = compare(
                loaded,
                out,
                jobs=jobs or (cores() if importlib.util.find_spec("ray") else 1),
                ray_address=ray_address,
                advance=bar.advance,
                observe=write,
                finished=telling(lambda scenario: names[scenario.key], verbose=verbose),
                reuse=reuse,
            )
    except SweepError as error:
        _print_findings(error.findings)
        _write_report(out, reuse)
        raise
    _print_findings(findings)
    _write_report(out, reuse)


def _write_report(out: Path, reuse: Reuse) -> None:
    from flwr_robustcomp.observers.charts.library import NO_ADDRESS_SPACE, can_draw
    from flwr_robustcomp.simulations.report import PAPER_FOLDER, report_for_paper

    say("", *reuse.summary(out))
    say(f"report: {report_for_paper(out)}", f"tables and figures: {out / PAPER_FOLDER}")
    if not can_draw():
        say(f"The figures are only in the report, because {NO_ADDRESS_SPACE}.")


def _print_findings(findings: Sequence[Finding]) -> None:
    """Print a table for each pair of Byzantine count and attack, with its footnotes, and then each comparison's summary."""
    from flwr_robustcomp.simulations.records.caveats import footnotes

    for finding in findings:
        for setting in sorted({_setting(cell.group) for cell in finding.caveats}):
            console.out.print()
            console.out.print(_table(finding, *setting))
            say(*footnotes({cell: texts for cell, texts in finding.caveats.items() if _setting(cell.group) == setting}))
    for finding in findings:
        if finding.rows:
            say("", finding.sentence, *(f"  {line}" for line in finding.worst))


def _setting(group: Group) -> tuple[int, str]:
    return group.byzantine, group.attack


def _say_what_would_run(cells: Mapping[str, Sequence[SuiteCell]], out: Path) -> None:
    """Print how many runs of each suite remain, and how many are complete in ``out``; ``cells`` lists the runs by suite."""
    from flwr_robustcomp.simulations.records.run_index import RunIndex

    for name, members in cells.items():
        runs = {cell.scenario.key: cell.scenario.rounds for cell in members}
        index = RunIndex(out, {cell.scenario.key: cell.scenario for cell in members})
        done = sum(index.is_done(key) for key in runs)
        line = f"{name}: would run {len(runs) - done} of {len(runs)} runs of {max(runs.values()):,} rounds; {done} are in {out}"
        if unchecked := sum(index.needs_check(key) for key in runs):
            line += f", and {unchecked} of those would run too if their first round gives another result"
        say(line)


def _table(finding: Finding, byzantine: int, attack: str) -> Table:
    from flwr_robustcomp.simulations.comparison.summary import format_metric, format_seconds
    from flwr_robustcomp.simulations.records.caveats import MARK

    nodes, timed = finding.nodes, any(row.seconds is not None for row in finding.rows)
    where = f"{byzantine} of {nodes} nodes Byzantine: {attack}" if byzantine else f"{nodes} honest nodes"
    metric = finding.rows[0].metric if finding.rows else "result"
    table = Table("strategy", "compressor", title=f"{finding.suite.heading}, {where}", title_justify="left", title_style="bold")
    for name in (f"final {metric}", "Byzantine trimmed", "bytes/update", "MB both ways"):
        table.add_column(name, justify="right")
    if timed:
        table.add_column("virtual seconds", justify="right")
    for row in finding.rows:
        if _setting(row.group) == (byzantine, attack):
            total = "" if row.megabytes is None else f"{row.megabytes:,.3g}"
            value = format_metric(metric, row.final)
            if len(finding.suite.seeds) > 1:
                value += f" ±{format_metric(metric, row.spread)}"
            if row.backdoor is not None:
                value += f", backdoor success {row.backdoor:.0%}"
            caught = "-" if row.found is None else f"{row.found:.0%}"
            costs = [f"{row.bytes_per_update:,.0f}", total, *([format_seconds(row.seconds)] if timed else [])]
            table.add_row(row.group.strategy, row.group.compressor, value + row.mark, caught, *costs)
    for group in finding.failed:
        if _setting(group) == (byzantine, attack):
            table.add_row(group.strategy, group.compressor, f"failed{MARK}")
    return table
