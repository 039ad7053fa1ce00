"""`robustcomp run`: run one simulation from its TOML scenario file."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, get_args

import typer
from rich.table import Table

from flwr_robustcomp._internal.heap import freeze_imports
from flwr_robustcomp.cli import console
from flwr_robustcomp.cli.console import (
    BOARD,
    DRY_RUN,
    QUIET,
    SET,
    Bar,
    assignments,
    at_least,
    checking,
    import_from_here,
    interruptible,
    number,
    say,
    speak,
)
from flwr_robustcomp.cli.installation import or_example
from flwr_robustcomp.errors import require, require_one_of

if TYPE_CHECKING:
    from flwr_robustcomp.observers.records.record import RoundRecord
    from flwr_robustcomp.observers.records.round_record import Volume
    from flwr_robustcomp.simulations.scenario import Scenario


_PADDED_WIDTH = 110
"""The columns that the table of rounds needs with padding. In a narrower terminal, rich would cut its numbers short."""


def run(
    scenario: Annotated[Path, typer.Argument(help="A scenario as TOML.")],
    engine: Annotated[str, typer.Option(help="inprocess or ray.")] = "inprocess",
    out: Annotated[Path | None, typer.Option(help="Folder of the record; by default out/NAME.")] = None,
    ray_address: Annotated[str | None, typer.Option(help="HOST:PORT of an existing Ray cluster, or auto.")] = None,
    workers: Annotated[int | None, typer.Option(help="Ray actors; by default one for each core.", callback=at_least(1))] = None,
    board: Annotated[Path | None, BOARD] = None,
    checkpoint: Annotated[
        Path | None, typer.Option(help="Folder for checkpoints; the run resumes from one that is there.")
    ] = None,
    checkpoint_every: Annotated[int, typer.Option(help="Rounds between checkpoints; the last always leaves one.")] = 1,
    changes: Annotated[list[str] | None, SET] = None,
    dry_run: Annotated[bool, DRY_RUN] = False,
    quiet: Annotated[bool, QUIET] = False,
    verbose: Annotated[bool, typer.Option("-v", "--verbose", help="Also print a line for every round.")] = False,
) -> None:
    """Run a simulation."""
    from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE
    from flwr_robustcomp.observers.records.curves import ROUNDS_FILE, read_curves, simulating
    from flwr_robustcomp.observers.records.record import Recorder, format_metric
    from flwr_robustcomp.observers.records.round_record import volume
    from flwr_robustcomp.observers.records.tensorboard import tensorboard
    from flwr_robustcomp.simulations.comparison.compare import format_seconds
    from flwr_robustcomp.simulations.engines.incidents import collecting_warnings
    from flwr_robustcomp.simulations.records.caveats import caveats_of
    from flwr_robustcomp.simulations.records.first_round import Probe
    from flwr_robustcomp.simulations.records.inputs import RunFiles
    from flwr_robustcomp.simulations.records.provenance import COSTS_FILE, Meter, note_start
    from flwr_robustcomp.simulations.records.resolved import (
        as_begun,
        as_checkpointed,
        check_folder,
        in_words,
        lost_by_checkpoint,
    )
    from flwr_robustcomp.simulations.records.run_index import Evidence, RunIndex
    from flwr_robustcomp.simulations.runs.run import Engine, run_scenario
    from flwr_robustcomp.simulations.scenario import Scenario
    from flwr_robustcomp.simulations.scenario.files import located
    from flwr_robustcomp.simulations.scenario.setup import check_components, make_problem
    from flwr_robustcomp.simulations.scenario.unused import check_reach

    speak(quiet=quiet, verbose=verbose)
    import_from_here()
    require_one_of(get_args(Engine), "engine", engine)
    require(ray_address is None or engine == "ray", "ray-address", ray_address, "given with --engine ray only")
    require(workers is None or engine == "ray", "workers", workers, "given with --engine ray only")
    require(checkpoint_every >= 1, "checkpoint-every", checkpoint_every, "an integer from 1")
    require(
        checkpoint_every == 1 or checkpoint is not None, "checkpoint-every", checkpoint_every, "given with --checkpoint only"
    )
    values = assignments("set", changes or [])
    scenario = or_example(scenario)
    config = as_begun(Scenario.from_toml(scenario, values), checkpoint)
    with checking(), located(scenario, values):
        check_components(config)
        check_reach(values, lambda chosen: [("", Scenario.from_toml(scenario, chosen))])
    metric = make_problem(config).metric
    out = out or Path("out") / scenario.stem
    check_folder(out, config)
    notes = _notes(config)
    if dry_run:
        say(*notes, f"would run {in_words(config.model_dump())}; record in {out / ROUNDS_FILE}")
        return
    index, runs = RunIndex(out, {config.key: config}), {config.key: as_checkpointed(config, checkpoint)}
    resumes = checkpoint is not None and (checkpoint / CHECKPOINT_FILE).exists() and config.key in index.lines
    lost = lost_by_checkpoint(config, checkpoint)

    def enter() -> None:
        if resumes:
            index.resume(runs)
        else:
            index.begin(runs)
        index.note_lost(config.key, lost)

    if not resumes:  # the index must go on describing the checkpoint
        index.restore(runs)
    stays_current = index.is_current(config.key)  # so the folder stays as it is until this run has finished
    if not stays_current:
        enter()
    freeze_imports()
    files = RunFiles(config)
    probe = Probe()
    earlier_inputs = files.present(index.lines[config.key].inputs or ()) if resumes else {}
    with (
        interruptible(out),
        tensorboard(board, {config.key: scenario.stem}) as write,
        collecting_warnings() as warnings,
        Recorder(out / ROUNDS_FILE) as recorder,
        simulating(out),
        Bar(scenario.stem, config.rounds) as bar,
    ):
        note_start(out, sys.argv[1:])
        seen = 0
        meter = Meter()

        def observe(record: RoundRecord) -> None:
            nonlocal seen
            if record["round"] == 0:  # the configuration has now passed all checks
                say(*notes)
            meter.tick()
            if not stays_current and record["round"] < config.rounds:
                recorder({"cell": config.key, **record})
                if record["round"] == 1:  # for a run that resumes after an edit
                    index.note_inputs(config.key, files.used())
            write(config.key, record)
            value = format_metric(metric, number(record.get(metric)))
            # A resumed run starts after its checkpoint's round.
            bar.advance(record["round"] - seen, text=f"{scenario.stem}: {metric} {value}")
            seen = record["round"]

        records = run_scenario(
            config,
            engine=engine,  # type: ignore[arg-type]  # checked by run_scenario
            observe=observe,
            num_workers=workers,
            ray_address=ray_address,
            checkpoint=checkpoint,
            checkpoint_every=checkpoint_every,
            probe=probe if files.is_users else None,
        )
    if stays_current:
        enter()
    # After resuming with another --out, or after a crash, the early rounds exist only in the checkpoint.
    known = {record["round"] for record in read_curves(out).get(config.key, ())}
    missing = [record for record in records if record["round"] not in known]
    index.finish(config.key, warnings, Evidence(earlier_inputs | files.used(), probe.fingerprint), missing)
    with Recorder(out / COSTS_FILE) as costs:
        costs({"cell": config.key, **meter.cost()})
    caveats = [f"warning: {caveat}" for caveat in caveats_of(config, index.lines[config.key], records)]
    last = records[-1]
    alarms = [record for record in records if record.get("alarm")]
    if alarms:
        rounds = ", ".join(str(record["round"]) for record in alarms[:8]) + (", ..." if len(alarms) > 8 else "")
        say(f"ALARM in round {rounds}: {alarms[0]['alarm']} (docs/guide/troubleshooting.md#the-alarm-goes-off)")
    took = "" if (seconds := last.get("virtual_seconds")) is None else f" ({format_seconds(seconds)} virtual seconds)"
    backdoor = "" if (success := last.get("backdoor")) is None else f"; backdoor success {success:.0%}"
    console.out.print(_rounds_table(metric, records))
    say(
        *_findings(records),
        *(line for line in caveats if line not in notes),
        _traffic(volume(records)),
        f"{scenario.stem}: {metric} {format_metric(metric, number(last.get(metric)))} after {config.rounds} rounds{took} "
        f"with {config.byzantine} of {config.nodes} nodes Byzantine{backdoor}; record in {out / ROUNDS_FILE}",
    )


def _findings(records: list[RoundRecord]) -> list[str]:
    """Return the lines of the table of broken and unusual nodes."""
    from flwr_robustcomp.defence.measurements import node_label
    from flwr_robustcomp.observers.records.record import node_names
    from flwr_robustcomp.observers.records.round_record import findings_in
    from flwr_robustcomp.strategies.finding import table

    names = node_names(records)
    return table(findings_in(records), lambda node: node_label(node, names))


def _notes(scenario: Scenario) -> list[str]:
    """Return the warnings to print before a run: unused settings, too few trimmed updates, or no convergence guarantee."""
    from flwr_robustcomp.simulations.scenario.setup import outside_theory, too_small_a_trim, too_small_to_fold
    from flwr_robustcomp.simulations.scenario.unused import unused_settings

    low, outside = too_small_a_trim(scenario), outside_theory(scenario)
    lines = [f"warning: {line}" for line in (*unused_settings([scenario]), low, too_small_to_fold(scenario)) if line]
    return [*lines, f"note: {outside}"] if outside else lines


def _traffic(volume: Volume) -> str:
    """Return a one-line summary of a run's traffic."""
    if volume.down is None or volume.dense is None:
        return f"traffic: {volume.up:,} bytes up; the record does not say how many down"
    ratio = f"; {volume.dense / volume.total:,.3g} times less than dense both ways" if volume.total else ""
    return f"traffic: {volume.up:,} bytes up, {volume.down:,} down, {volume.total:,} in all{ratio} ({volume.dense:,})"


def _rounds_table(metric: str, records: list[RoundRecord]) -> Table:
    """Return a table of about ten evenly spaced rounds of a run: the metric, kept and dropped updates, and traffic."""
    from flwr_robustcomp.observers.records.record import format_metric
    from flwr_robustcomp.simulations.comparison.compare import format_seconds

    table = Table("round", metric, "kept", "trimmed", "rejected", "threshold", "delta", "bytes up", "bytes down")
    if timed := records[-1].get("virtual_seconds") is not None:
        table.add_column("virtual\nseconds")
    if console.out.width < _PADDED_WIDTH:
        table.padding, table.show_edge = (0, 0, 0, 0), False
    step = max(1, (len(records) - 1) // 10)
    for record in records[::step]:
        threshold, delta = record.get("threshold"), record.get("delta")
        table.add_row(
            str(record["round"]),
            format_metric(metric, number(record.get(metric))),
            str(record.get("kept", "")),
            str(len(record.get("trimmed", ()))) if record["round"] else "",
            str(len(record.get("rejected", ()))) if record["round"] else "",
            "" if threshold is None else f"{threshold:.3g}",
            "" if delta is None else f"{delta:.3g}",
            f"{record.get('bytes', 0):,}" if record["round"] else "",
            "" if record.get("bytes_sent") is None else f"{record['bytes_sent']:,}",
            *([format_seconds(record.get("virtual_seconds"))] if timed else []),
        )
    return table
