"""`robustcomp trial`: evaluate the plugin on an unmodified Flower app."""

from __future__ import annotations

import importlib.util
import math
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.table import Column, Table
from rich.text import Text

from flwr_robustcomp._internal.files import replace_file
from flwr_robustcomp._internal.heap import freeze_imports
from flwr_robustcomp._internal.shell import shell_command
from flwr_robustcomp.cli import console
from flwr_robustcomp.cli.console import Bar, at_least, cores, interruptible, say
from flwr_robustcomp.cli.installation import flower_run, requirement
from flwr_robustcomp.errors import ConfigurationError, require

if TYPE_CHECKING:
    from flwr_robustcomp.simulations.report.trial import Verdict
    from flwr_robustcomp.simulations.runs.sweep import Reuse
    from flwr_robustcomp.simulations.scenario import Scenario
    from flwr_robustcomp.simulations.trial.plan import Stage, Trial


_WORTH_RAY = 60.0
"""The estimated total seconds above which simulations run in parallel by default. Below it, starting Ray does not pay."""

_SEARCH_COST = 6
"""About how many times as long as the others a run under the searching attack takes."""


def trial_command(
    path: Annotated[Path, typer.Argument(help="Folder of a Flower app. It is left untouched.")],
    nodes: Annotated[int, typer.Option(help="Simulated nodes; a fifth of them attack.", callback=at_least(3))] = 10,
    out: Annotated[Path | None, typer.Option(help="Folder for report, diffs and record; by default out/NAME-trial.")] = None,
    metric: Annotated[str, typer.Option(help="Evaluation metric to compare: NAME, NAME:max or NAME:min.")] = "",
    run_config: Annotated[list[str] | None, typer.Option("--run-config", "-c", help="Overrides, as in flwr run.")] = None,
    seeds: Annotated[
        int, typer.Option(help="Runs of your strategy, and of the recipes that may be recommended.", callback=at_least(1))
    ] = 3,
    jobs: Annotated[
        int | None, typer.Option(help="Runs at a time; one for each core, unless the trial is short.", callback=at_least(1))
    ] = None,
    ray_address: Annotated[str | None, typer.Option(help="HOST:PORT of an existing Ray cluster, or auto.")] = None,
    node_config: Annotated[
        list[str] | None, typer.Option(help="As for a SuperNode: once for each node, or once with {partition-id} in a value.")
    ] = None,
    search: Annotated[
        bool, typer.Option("--search", help="Add attackers who try their updates on a copy of each server. It takes longer.")
    ] = False,
    root_partition: Annotated[
        int | None, typer.Option(help="Also try a server that has this partition's data as clean examples; counted from 0.")
    ] = None,
    every_recipe: Annotated[
        bool, typer.Option("--all", help="Run every recipe under every attack, also those that cannot change the verdict.")
    ] = False,
) -> None:
    """Measure what your own Flower app gains and loses with the plugin, and print the diff that adds it."""
    from flwr_robustcomp.simulations.records.provenance import note_start
    from flwr_robustcomp.simulations.records.redaction import check_arguments
    from flwr_robustcomp.simulations.report import report
    from flwr_robustcomp.simulations.report.study import read_study
    from flwr_robustcomp.simulations.report.trial import verdict_of
    from flwr_robustcomp.simulations.report.trial_results import results_of
    from flwr_robustcomp.simulations.runs.sweep import Reuse, SweepError
    from flwr_robustcomp.simulations.trial.plan import first_stage, plan
    from flwr_robustcomp.wire.flower.apps import parse_run_config

    check_arguments([*(run_config or ()), *(node_config or ())])
    folder = path.resolve()
    out = out or (folder.parent if Path("out").resolve().is_relative_to(folder) else Path("out")) / f"{folder.name}-trial"
    require(out.resolve() != folder, "out", str(out), "another folder than the app's")
    app: dict[str, Any] = {"path": str(folder), "metric": metric, "run_config": parse_run_config(run_config or [])}
    app["node_config"] = [parse_run_config([text], "node-config") for text in node_config or ()]
    say(f"Running the first round of {folder.name} as it is ...")
    trial = plan(app, nodes, seeds, search=search, root_partition=root_partition)
    freeze_imports()
    first = first_stage(trial, is_thorough=every_recipe)
    failure = None
    reuse = Reuse()
    with interruptible(out, resumes=True):
        note_start(out, sys.argv[1:], first.suites)
        facts = trial.facts
        say(f"{facts.strategy}, {facts.dimension:,} parameters, judged by {trial.app.metric} after round {facts.rounds}.")
        if facts.differences and "robustcomp.reply" not in trial.app.run_config:
            say("""The replies look like updates. If they are no weights, add --run-config "robustcomp.reply='update'".""")
        stage: Stage | None = first
        run_seconds = _run_first(first, out, jobs, ray_address, reuse)
        while stage is not None:
            try:
                _run_stage(stage, out, run_seconds, jobs, ray_address, reuse)
            except SweepError as error:
                failure = failure or error
            stage = stage.next(results_of(read_study(out)))
    if verdict := verdict_of(read_study(out)):
        _print_verdict(verdict)
        if verdict.diff:
            overrides = [word for text in run_config or () for word in ("--run-config", text)]
            diff = str(out.resolve() / f"{verdict.recipe}.diff")
            apply = ["patch", "-p1", "-d", str(path), "-i", diff]
            if sys.platform == "win32":  # which has no patch
                apply = ["git", "-C", str(path), "apply", diff]
            run = flower_run(path, nodes, *overrides)
            say("", f"Apply:  {shell_command(*apply)}", *([] if node_config else [f"Run:    {run}"]))
    say(*reuse.summary(out), f"Report: {report(out)[0]}")
    if failure:
        raise failure
    if root_partition is not None:
        _check_root(out)


def _write_notes(trial: Trial, out: Path) -> None:
    """Write each recipe's diff, and the notes from which a report takes them."""
    from flwr_robustcomp.simulations.report.trial import NOTES_FILE

    notes = trial.notes(requirement())
    replace_file(out / NOTES_FILE, notes.model_dump_json(indent=1).encode())
    for recipe, diff in notes.diffs.items():
        replace_file(out / f"{recipe}.diff", diff.encode())
    for recipe in notes.caveats.keys() - notes.diffs.keys():  # an earlier trial's diff is for other settings
        (out / f"{recipe}.diff").unlink(missing_ok=True)


def _run_first(stage: Stage, out: Path, jobs: int | None, ray_address: str | None, reuse: Reuse) -> float:
    """Run the unmodified app alone unless it is stored, so that a late failure occurs once; return the seconds of a run."""
    from flwr_robustcomp.simulations.runs.sweep import Workers, run_cells

    facts, scenarios = stage.trial.facts, [cell.scenario for cell in stage.suites[stage.suite].cells()]
    left = reuse.left(scenarios, out, Workers(_parallel(len(scenarios) * facts.round_seconds, jobs), ray_address))
    run_seconds = facts.rounds * facts.round_seconds
    _announce(left, run_seconds, jobs, "round")
    if left and left[0] == scenarios[0]:
        began = time.monotonic()
        with Bar("first run", facts.rounds) as bar:
            run_cells(left[:1], out, advance=bar.advance, reuse=reuse)
        run_seconds = time.monotonic() - began  # which includes the app's set-up
        _announce(left[1:], run_seconds, jobs, "run")
        say("Then come fewer bits, other recipes and further seeds, as far as the verdict needs them.")
    return run_seconds


def _run_stage(stage: Stage, out: Path, run_seconds: float, jobs: int | None, ray_address: str | None, reuse: Reuse) -> None:
    """Record the plan so far, and make a stage's runs. If ``jobs`` is None, ``run_seconds`` decides on parallel ones."""
    from flwr_robustcomp.simulations.records.provenance import note_start
    from flwr_robustcomp.simulations.runs.sweep import run_cells

    note_start(out, sys.argv[1:], stage.suites)
    _write_notes(stage.trial, out)
    scenarios = [cell.scenario for cell in stage.suites[stage.suite].cells()]
    new = {scenario.key for scenario in scenarios} - reuse.finished - reuse.reused
    with Bar(stage.title, len(scenarios) * stage.trial.facts.rounds) as bar:
        parallel = _parallel(len(new) * run_seconds, jobs)
        run_cells(scenarios, out, jobs=parallel, ray_address=ray_address, advance=bar.advance, reuse=reuse)


def _check_root(out: Path) -> None:
    """Raise `ConfigurationError` if the root's function fails without an attack, since its runs then say nothing."""
    from flwr_robustcomp.simulations.report.study import read_study
    from flwr_robustcomp.simulations.report.trial_results import results_of

    results = results_of(read_study(out))
    for recipe in results.rooted if results else ():
        for finding in recipe.root_findings:
            if finding.level == "broken" and not finding.cleared:
                raise ConfigurationError(f"the app does not work as the server's root: {finding.seen}")


def _parallel(seconds: float, jobs: int | None) -> int:
    return jobs or (cores() if seconds > _WORTH_RAY and importlib.util.find_spec("ray") else 1)


def _announce(left: Sequence[Scenario], run_seconds: float, jobs: int | None, basis: str) -> None:
    """Print how long the runs that are ``left`` should take at ``run_seconds`` each.

    ``basis`` is what was timed for the estimate: the first "round" or the first "run". ``jobs=None`` chooses automatically.
    """
    from flwr_robustcomp.simulations.report.trial import duration

    work = sum(_SEARCH_COST if scenario.attack.name == "search" else 1 for scenario in left)
    jobs = _parallel(work * run_seconds, jobs)
    if runs := len(left):
        estimate = duration(math.ceil(math.ceil(work / jobs) * run_seconds))
        say(f"Runs to go on the first seed: {runs}, {jobs} at a time. About {estimate}, judging by the first {basis}.")


def _print_verdict(verdict: Verdict) -> None:
    """Print the source diff that adds the plugin to the app, the tables, and the conclusion (last, to stay in view)."""
    if verdict.diff:
        typer.echo()
        for line in verdict.diff.removesuffix("\n").split("\n"):  # not through rich, which would expand tabs
            shown = line.removesuffix("\r") if sys.platform == "win32" else line  # its streams add that themselves
            typer.secho(shown, fg={"+": "green", "-": "red"}.get(line[:1]))
    for source in verdict.tables:
        first, *others = source.header
        columns = (Column(name, justify="right", overflow="fold") for name in others)
        table = Table(Column(first, no_wrap=True), *columns, box=None, pad_edge=False)
        for row in source.rows:
            table.add_row(*row, style="bold" if row[0] == verdict.recipe else None)
        console.out.print(f"\n{source.caption}", table)
    findings = Table.grid(Column(no_wrap=True), Column(), padding=(0, 2))
    for card in verdict.findings:
        findings.add_row(card.label, Text.assemble((f"{card.headline}. ", "bold"), card.words))
    for part in ("", Text(verdict.headline, "bold"), "", findings):
        console.out.print(part)
    if verdict.caveat:
        say("", f"{verdict.caveat}")
