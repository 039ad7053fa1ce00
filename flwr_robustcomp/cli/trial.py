"""`robustcomp trial`: evaluate the plugin on an unmodified Flower app."""

from __future__ import annotations

import importlib.util
import math
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.table import Column, Table
from rich.text import Text

from flwr_robustcomp._internal.files import replace_file
from flwr_robustcomp._internal.shell import shell_command
from flwr_robustcomp.cli import console
from flwr_robustcomp.cli.console import Bar, at_least, cores, interruptible, say
from flwr_robustcomp.cli.origin import requirement
from flwr_robustcomp.errors import ConfigurationError, require

if TYPE_CHECKING:
    from flwr_robustcomp.simulations.report.trial import Verdict
    from flwr_robustcomp.simulations.runs.reuse import Reuse
    from flwr_robustcomp.simulations.scenario import Scenario
    from flwr_robustcomp.simulations.trial.plan import Trial

__all__ = ["trial_command"]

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
) -> None:
    """Measure what your own Flower app gains and loses with the plugin, and print the diff that adds it."""
    from flwr_robustcomp.simulations.apps.versions import with_recorded_app
    from flwr_robustcomp.simulations.comparison.compare import compare
    from flwr_robustcomp.simulations.records.provenance import note_start
    from flwr_robustcomp.simulations.records.redaction import check_arguments
    from flwr_robustcomp.simulations.report import report
    from flwr_robustcomp.simulations.report.study import read_study
    from flwr_robustcomp.simulations.report.trial import SUITE, verdict_of
    from flwr_robustcomp.simulations.runs.dispatch import Workers
    from flwr_robustcomp.simulations.runs.reuse import Reuse
    from flwr_robustcomp.simulations.runs.sweep import SweepError, run_cells
    from flwr_robustcomp.simulations.trial.plan import FEWER_BITS, plan
    from flwr_robustcomp.wire.flower.apps import parse_run_config

    check_arguments([*(run_config or ()), *(node_config or ())])
    folder = path.resolve()
    out = out or (folder.parent if Path("out").resolve().is_relative_to(folder) else Path("out")) / f"{folder.name}-trial"
    require(out.resolve() != folder, "out", str(out), "another folder than the app's")
    app: dict[str, Any] = {"path": str(folder), "metric": metric, "run_config": parse_run_config(run_config or [])}
    app["node_config"] = [parse_run_config([text], "node-config") for text in node_config or ()]
    say(f"Running the first round of {folder.name} as it is ...")
    trial = plan(app, nodes, seeds, search=search, root_partition=root_partition)
    trial = replace(trial, suite=with_recorded_app(trial.suite, out))
    failure = None
    reuse = Reuse()
    with interruptible(out, resumes=True):
        note_start(out, sys.argv[1:], {SUITE: trial.suite})
        facts = trial.facts
        say(f"{facts.strategy}, {facts.dimension:,} parameters, judged by {trial.app.metric} after round {facts.rounds}.")
        if facts.differences and "robustcomp.reply" not in trial.app.run_config:
            say("""The replies look like updates. If they are no weights, add --run-config "robustcomp.reply='update'".""")
        checkers = Workers(_parallel(trial.suite.size * facts.round_seconds, jobs), ray_address)
        left = reuse.left([cell.scenario for cell in trial.suite.cells()], out, checkers)
        parallel = _announce(left, facts.rounds * facts.round_seconds, jobs, "round")
        _write_notes(trial, out)
        run_seconds = facts.rounds * facts.round_seconds
        if left and left[0] == trial.suite.cells()[0].scenario:
            # Run the unmodified app alone first: a late failure then occurs once, and the timing includes its set-up.
            began = time.monotonic()
            with Bar("first run", facts.rounds) as bar:
                run_cells(left[:1], out, advance=bar.advance, reuse=reuse)
            run_seconds = time.monotonic() - began
            parallel = _announce(left[1:], run_seconds, jobs, "run")
            if trial.may_use_fewer_bits:
                say(f"Then come up to {len(FEWER_BITS) * (1 + len(trial.suite.attacks))} runs with fewer bits.")
        try:
            with Bar("all recipes", trial.suite.size * facts.rounds) as bar:
                compare({SUITE: trial.suite}, out, jobs=parallel, ray_address=ray_address, advance=bar.advance, reuse=reuse)
        except SweepError as error:
            failure = error
        try:
            while (further := _with_fewer_bits(trial, out)) is not None:
                trial = further
                _run_last_recipe(trial, out, run_seconds, jobs, ray_address, reuse)
        except SweepError as error:
            failure = failure or error
        try:
            _repeat(trial, out, run_seconds, jobs, ray_address, reuse)
        except SweepError as error:
            failure = failure or error
    if verdict := verdict_of(read_study(out)):
        _print_verdict(verdict)
        if verdict.diff:
            overrides = [word for text in run_config or () for word in ("--run-config", text)]
            diff = str(out.resolve() / f"{verdict.recipe}.diff")
            apply = ["patch", "-p1", "-d", str(path), "-i", diff]
            if sys.platform == "win32":  # which has no patch
                apply = ["git", "-C", str(path), "apply", diff]
            run = ["flwr", "run", str(path), "--stream", "--federation-config", f"num-supernodes={nodes}", *overrides]
            say("", f"Apply:  {shell_command(*apply)}", *([] if node_config else [f"Run:    {shell_command(*run)}"]))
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


def _with_fewer_bits(trial: Trial, out: Path) -> Trial | None:
    """Return the plan with the best defence at the next fewer bits; None if the runs so far give no hope for these."""
    from flwr_robustcomp.simulations.report.study import read_study
    from flwr_robustcomp.simulations.report.trial_results import results_of
    from flwr_robustcomp.simulations.trial.plan import FEWER_BITS

    results = results_of(read_study(out))
    if results is None or results.unfinished or not results.learns or not trial.may_use_fewer_bits:
        return None
    recipe = results.best_defence(hoping=True)
    if recipe.bits is None:  # further seeds may still favour the default
        recipe = results.recipes[0]
    untried = FEWER_BITS[len(results.with_fewer_bits(recipe)) :]
    if recipe.bits is None or not untried or not results.invites_fewer_bits(recipe):
        return None
    return trial.with_bits(recipe.name, untried[0])


def _run_last_recipe(
    trial: Trial, out: Path, run_seconds: float, jobs: int | None, ray_address: str | None, reuse: Reuse
) -> None:
    """Run the first seed of the recipe that has just joined the plan."""
    from flwr_robustcomp.simulations.comparison.compare import compare
    from flwr_robustcomp.simulations.records.provenance import note_start
    from flwr_robustcomp.simulations.report.trial_results import SUITE

    note_start(out, sys.argv[1:], {SUITE: trial.suite})
    _write_notes(trial, out)
    label = str(trial.suite.strategies[-1].label)
    parallel = _parallel((1 + len(trial.suite.attacks)) * run_seconds, jobs)
    with Bar(label, trial.suite.size * trial.facts.rounds) as bar:
        compare({SUITE: trial.suite}, out, jobs=parallel, ray_address=ray_address, advance=bar.advance, reuse=reuse)


def _check_root(out: Path) -> None:
    """Raise `ConfigurationError` if the root's function fails without an attack, since its runs then say nothing."""
    from flwr_robustcomp.simulations.report.study import read_study
    from flwr_robustcomp.simulations.report.trial_results import results_of

    results = results_of(read_study(out))
    for recipe in results.rooted if results else ():
        for finding in recipe.root_findings:
            if finding.level == "broken" and not finding.cleared:
                raise ConfigurationError(f"the app does not work as the server's root: {finding.seen}")


def _repeat(trial: Trial, out: Path, run_seconds: float, jobs: int | None, ray_address: str | None, reuse: Reuse) -> None:
    """Rerun the most promising plugin configurations with more seeds, to compare them reliably on the user's app.

    The default, the best configuration and any with a root go first. If another one then ranks best, it is rerun too, and so
    on. ``run_seconds`` is the estimated time of a run, which decides on parallel runs if ``jobs`` is None.
    """
    from flwr_robustcomp.simulations.records.provenance import note_start
    from flwr_robustcomp.simulations.report.study import read_study
    from flwr_robustcomp.simulations.report.trial_results import REPEATS, results_of
    from flwr_robustcomp.simulations.runs.sweep import run_cells

    repeated: set[str] = set()
    attack = None
    while trial.seeds > 1 and (results := results_of(read_study(out))) is not None and results.learns:
        finalists = (results.recipes[0], results.best_defence(hoping=True), results.best(hoping=True), *results.rooted)
        wanted = {recipe.name for recipe in finalists} - repeated
        if not wanted:
            return
        attack = attack or results.worst_attack(results.recipes[0])
        runs = 2 * (trial.seeds - 1) * (len(wanted) + (not repeated))  # the first time, the app's own runs too
        repeated |= wanted
        suite = trial.repeats(repeated, attack)
        note_start(out, sys.argv[1:], {REPEATS: suite})
        with Bar("further seeds", suite.size * trial.facts.rounds) as bar:
            scenarios, parallel = [cell.scenario for cell in suite.cells()], _parallel(runs * run_seconds, jobs)
            run_cells(scenarios, out, jobs=parallel, ray_address=ray_address, advance=bar.advance, reuse=reuse)


def _parallel(seconds: float, jobs: int | None) -> int:
    return jobs or (cores() if seconds > _WORTH_RAY and importlib.util.find_spec("ray") else 1)


def _announce(left: Sequence[Scenario], run_seconds: float, jobs: int | None, basis: str) -> int:
    """Print how long the runs that are ``left`` should take at ``run_seconds`` each; return the number to run in parallel.

    ``basis`` is what was timed for the estimate: the first "round" or the first "run". ``jobs=None`` chooses automatically.
    """
    from flwr_robustcomp.simulations.report.trial import duration

    work = sum(_SEARCH_COST if scenario.attack.name == "search" else 1 for scenario in left)
    jobs = _parallel(work * run_seconds, jobs)
    if runs := len(left):
        estimate = duration(math.ceil(math.ceil(work / jobs) * run_seconds))
        say(f"Runs to go on the first seed: {runs}, {jobs} at a time. About {estimate}, judging by the first {basis}.")
    return jobs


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
