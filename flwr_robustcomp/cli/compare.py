"""`robustcomp compare`, and `demo` and `reproduce`, which run the bundled comparisons."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.table import Table

from flwr_robustcomp._internal.heap import freeze_imports
from flwr_robustcomp.cli import console
from flwr_robustcomp.cli.console import (
    BOARD,
    DRY_RUN,
    QUIET,
    SET,
    VERBOSE,
    Bar,
    assignments,
    at_least,
    checking,
    cores,
    import_from_here,
    interruptible,
    say,
    speak,
    telling,
)
from flwr_robustcomp.cli.installation import or_example, requirement, shipped
from flwr_robustcomp.errors import ConfigurationError, require, require_one_of

if TYPE_CHECKING:
    from flwr_robustcomp.simulations.comparison.compare import Finding
    from flwr_robustcomp.simulations.runs.sweep import Reuse
    from flwr_robustcomp.simulations.scenario.suite import Group, SuiteCell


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
    from flwr_robustcomp.simulations.runs.sweep import Reuse, SweepError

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
    from flwr_robustcomp.observers.charts.canvas import NO_ADDRESS_SPACE, can_draw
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
    from flwr_robustcomp.observers.records.record import format_metric
    from flwr_robustcomp.simulations.comparison.compare import format_seconds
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


_NEEDS = ("flwr_datasets", "jinja2", "sklearn", "vl_convert")


def demo_command(
    out: Annotated[Path, typer.Option(help="Folder for the report and the record.")] = Path("out/demo"),
    changes: Annotated[list[str] | None, SET] = None,
    quiet: Annotated[bool, QUIET] = False,
) -> None:
    """Train a ResNet under attack with the default defence, FedAvg and two other defences, and write an HTML report."""
    speak(quiet=quiet)
    if not all(map(find_spec, _NEEDS)):
        wanted = requirement("demo") or "PATH_TO_CLONE_OR_WHEEL[demo]"
        raise ConfigurationError(f'the demo needs data and charts: pip install "{wanted}"')
    suite = shipped("examples/demo.toml")
    say(f"Running {suite}")
    compare_command([suite], out=out, jobs=1, changes=changes, quiet=quiet)


def reproduce_command(
    figure: Annotated[str, typer.Argument(help="figure1, figure2, figure3 or figure4.")],
    runs: Annotated[
        int | None, typer.Option(help="Runs to average; by default 20, or 1 for figure4.", callback=at_least(1))
    ] = None,
    rounds: Annotated[
        int | None, typer.Option(help="Rounds of each run; by default 200, or 40 for figure4.", callback=at_least(1))
    ] = None,
    seed: Annotated[int, typer.Option(help="Seed of the first run.", callback=at_least(0))] = 0,
    jobs: Annotated[
        int | None, typer.Option(help="Parallel runs; by default one per core, or 1 for figure4.", callback=at_least(1))
    ] = None,
    data_dir: Annotated[Path | None, typer.Option(help="Folder of MNIST's files, for figure4.")] = None,
    byzantine: Annotated[int | None, typer.Option(help="5, 10 or 20: figure4 with this count only.")] = None,
    panel: Annotated[str | None, typer.Option(help="a, b or c: figure4 with this panel only.")] = None,
    recommended: Annotated[bool, typer.Option("--recommended", help="Add the plugin's default defence.")] = False,
    out: Annotated[Path, typer.Option(help="Folder for FIGURE.png, FIGURE.json and the record.")] = Path("out/figures"),
    quiet: Annotated[bool, QUIET] = False,
    verbose: Annotated[bool, VERBOSE] = False,
) -> None:
    """Reproduce one of the paper's figures."""
    from flwr_robustcomp.simulations.paper.figure4 import PANELS, reproduce_figure4
    from flwr_robustcomp.simulations.paper.figures import FIGURES, PAIRS, reproduce
    from flwr_robustcomp.simulations.records.resolved import in_words

    speak(quiet=quiet, verbose=verbose)
    known = (*FIGURES, "figure4")
    require_one_of(known, "figure", figure)
    network = figure == "figure4"
    runs = runs if runs is not None else 1 if network else 20
    rounds = rounds if rounds is not None else 40 if network else 200
    require(network or data_dir is None, "data-dir", data_dir, "given with figure4 only")
    pairs = [pair for pair in PAIRS if byzantine in (None, pair[0])]
    require(bool(pairs) and (network or byzantine is None), "byzantine", byzantine, "5, 10 or 20, given with figure4 only")
    panels = [candidate for letter, candidate in zip("abc", PANELS, strict=True) if panel in (None, letter)]
    require(bool(panels) and (network or panel is None), "panel", panel, "a, b or c, given with figure4 only")
    finished = telling(lambda scenario: in_words(scenario.model_dump()), verbose=verbose)
    with interruptible(out), Bar(figure, runs * rounds) as bar:

        def advance(done: int, total: int) -> None:
            bar.advance(done, total=total)

        if network:
            verdict = reproduce_figure4(
                out,
                data_dir=data_dir,
                runs=runs,
                rounds=rounds,
                seed=seed,
                jobs=1 if jobs is None else jobs,
                pairs=pairs,
                panels=panels,
                recommended=recommended,
                advance=advance,
                finished=finished,
            )
        else:
            verdict = reproduce(
                figure,
                out,
                runs=runs,
                rounds=rounds,
                seed=seed,
                jobs=cores() if jobs is None else jobs,
                recommended=recommended,
                advance=advance,
                finished=finished,
            )
    console.out.print(verdict, highlight=False, soft_wrap=True)
    console.out.print(f"  {out / figure}.png, {out / figure}.json", highlight=False, soft_wrap=True)
