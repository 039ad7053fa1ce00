"""`robustcomp advise`: check a configuration against the convergence theorems before running it.

It takes at most 10^9 nodes, or 10,000 with ``--filters`` or ``--rule``, and a dimension of at most 10^8.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any

import torch
import typer
from pydantic import ValidationError
from rich import box
from rich.table import Table

from flwr_robustcomp.cli import console
from flwr_robustcomp.cli.console import assignments, say, toml_value
from flwr_robustcomp.component import Component, build
from flwr_robustcomp.compressors import CHOICES, COMPRESSORS, Compressor
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.defence.default import WITNESS, parse_chain
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.strategies import RobustCompressed
from flwr_robustcomp.strategies.root import TrustedRoot
from flwr_robustcomp.theory.advice import Advice, advise
from flwr_robustcomp.theory.catalogue import label
from flwr_robustcomp.theory.coverage import Coverage, shortfall

_MAX_FILTERED_NODES = 10_000
"""The node limit with ``--filters`` or ``--rule``, because the filters are tried on a Gram matrix of all nodes."""


def advise_command(
    nodes: Annotated[int, typer.Option(help="Number of nodes, m.")],
    byzantine: Annotated[int, typer.Option(help="Number of Byzantine nodes.")],
    compressor: Annotated[str, typer.Option(help="A name, or a table as in scenarios: '{name = \"top-k\", ratio = 0.5}'.")],
    trim: Annotated[int | None, typer.Option(help="Updates that the server trims; by default --byzantine.")] = None,
    dimension: Annotated[int, typer.Option(help="Number of weights in the model, d.")] = 1000,
    compressor_option: Annotated[list[str] | None, typer.Option(help="KEY=VALUE, for example ratio=0.5; repeatable.")] = None,
    error_feedback: Annotated[bool, typer.Option("--error-feedback", help="Clients keep what compression dropped.")] = False,
    downlink: Annotated[str, typer.Option(help="Compressor of the model differences sent to nodes.")] = "drive",
    downlink_model: Annotated[
        str, typer.Option(help="Compressor of the whole model sent to new nodes.")
    ] = "{name = 'eden', bits = 4}",
    filters: Annotated[
        str | None, typer.Option(help="Filters of robust-compressed, joined by +; by default the paper's threshold.")
    ] = None,
    rule: Annotated[str, typer.Option(help="Rule that combines the updates after --filters.")] = "mean",
    quiet: Annotated[bool, typer.Option("-q", "--quiet", help="Print only which theorems apply.")] = False,
) -> None:
    """Show which of the paper's theorems cover a configuration, changes that would help, and the traffic per round."""
    console.import_from_here()
    chosen = _compressor("compressor", compressor, compressor_option or [])
    advice = advise(
        chosen,
        nodes=nodes,
        byzantine=byzantine,
        trim=trim,
        dimension=dimension,
        error_feedback=error_feedback,
        replica=_compressor("downlink", downlink),
        model=_compressor("downlink-model", downlink_model),
    )
    line = _of_filters(advice, filters, rule)
    if quiet:
        say(*([_verdict(coverage, advice) for coverage in advice.coverages] if line is None else [line]))
        return
    say(
        f"{advice.nodes} nodes, {advice.byzantine} of them Byzantine, {advice.trim} trimmed, "
        f"{label(chosen)}{' with error feedback' if error_feedback else ''} on d = {dimension:,}"
    )
    if line is not None:
        say(line, *_cost(advice))
        return
    console.out.print()
    console.out.print(_table(advice))
    say(*_verdicts(advice), *_changes(advice), *_cost(advice), "")
    console.out.print(_both_ways(advice))
    say(*_catching_up(advice))


def _of_filters(advice: Advice, filters: str | None, rule: str) -> str | None:
    """Return a sentence on the guarantees for these filters and this aggregation rule; None if the paper's theorems apply."""
    if filters is None and rule == "mean":
        return None
    allowed = f"at most {_MAX_FILTERED_NODES:,} with --filters or --rule (the nodes of one round)"
    require(advice.nodes <= _MAX_FILTERED_NODES, "nodes", advice.nodes, allowed)
    named = filters or ""
    inputs = {name for filter_ in parse_chain(named, advice.trim)[0] for name in filter_.looks_at}
    root = TrustedRoot(lambda server_round, arrays: arrays, lambda server_round, arrays: 0.0)
    strategy = RobustCompressed(
        compressor=advice.compressor,
        filters=named,
        rule=rule,
        trim=advice.trim,
        memory=0.5 if "history" in inputs else None,
        root=root if inputs & {"root", "losses"} or WITNESS in named else None,
    )
    strategy.check_nodes(advice.nodes)
    line = strategy.outside_theory(Layout.of({"w": torch.zeros(advice.dimension, device="cpu")}), advice.nodes)
    return None if line is None else f"{line[1][0].upper()}{line[1][1:]}."


def _table(advice: Advice) -> Table:
    """Tabulate each theorem's required contraction factor, and whether the compressor's guaranteed or measured one meets it."""
    guarantee = "none" if advice.guaranteed is None else f"{advice.guaranteed:.3g}"
    kind = "guaranteed" if advice.compressor.pointwise else "guaranteed in expectation"
    table = Table("delta needed", "as stated", "by its proof", "at the least", f"{kind}: {guarantee}", box=box.SIMPLE)
    table.add_column(f"Gaussian vector: {advice.typical:.3g}")
    for coverage in advice.coverages:
        needed = (f"{delta:.3f}" if delta < 1 else "-" for delta in coverage.needed.values())
        verdicts = (coverage.covered, coverage.would_be(advice.typical))
        table.add_row(f"Theorem {coverage.theorem}", *needed, *("yes" if v else "no" for v in verdicts))
    return table


def _verdicts(advice: Advice) -> list[str]:
    return ["", *(_verdict(coverage, advice) for coverage in advice.coverages)]


def _verdict(coverage: Coverage, advice: Advice) -> str:
    arrives = "sorting by the norm of what arrives"
    server = f"{arrives}, or by the one that clients report if it is larger" if coverage.theorem == 1 else arrives
    head = f"Algorithm {coverage.theorem} ({server})"
    why = shortfall(coverage, advice.compressor)
    if why is None:
        expected = "" if advice.compressor.pointwise else ", in expectation over its draws"
        return f"{head} is covered{expected}."
    if coverage.would_be(advice.typical):
        return f"{head} is not covered for every gradient: {why}; it is where gradients compress like Gaussian vectors."
    return f"{head} is not covered: {why}."


def _changes(advice: Advice) -> list[str]:
    """Return lines of advice on which Byzantine counts, trim counts and compressors the convergence theorems cover.

    If the configuration uses error feedback, the lines say what is proved for that instead.
    """
    if advice.error_feedback and not advice.byzantine:
        return [
            "",
            "Error feedback without Byzantine nodes is Theorem 3, for every delta > 0; docs/reference/theory.md has its rate.",
        ]
    if advice.error_feedback:
        needed = advice.coverages[1].measured
        proved = f"where every update has a delta above {needed:.3g}" if needed < 1 else "for a smaller trim only"
        return [
            "",
            f"Error feedback with a threshold is proved {proved}, by a theorem of this project; see docs/reference/theory.md.",
        ]
    lines = ["", "What the numbers allow:"]
    for name, delta, most, trims in zip(
        ("guaranteed", "Gaussian"), (advice.guaranteed, advice.typical), advice.most_byzantine, advice.trims, strict=True
    ):
        if delta is None or not most:
            lines.append(f"  {name} delta{'' if delta is None else f' {delta:.3g}'}: no Byzantine nodes")
            continue
        span = f"trim {trims[0]} to {trims[-1]}" if trims else "no trim"
        lines.append(
            f"  {name} delta {delta:.3g}: up to {most} Byzantine nodes, trimming as many; against {advice.byzantine}, {span}"
        )
    lines.append(f"  {advice.byzantine} Byzantine and {advice.trim} trimmed nodes: {_smallest(advice)}")
    both = [label(other) for other, first, second in advice.alternatives if first and second]
    lines.append(f"  covered by their guarantee: {', '.join(both) or 'no compressor'}")
    return [*lines, *_more_nodes(advice)]


def _more_nodes(advice: Advice) -> list[str]:
    """Return lines that recommend error feedback or an unbiased compressor against compression bias; empty if not needed."""
    if advice.remedy is None:
        return []
    remedy = "--error-feedback" if advice.remedy == "error feedback" else "an unbiased compressor, for example QSGD()"
    return ["", f"More nodes do not average out what {label(advice.compressor)} loses, because all lose alike. Use {remedy}."]


def _smallest(advice: Advice) -> str:
    needed = advice.coverages[1].least
    return f"delta above {needed:.3f}" if needed < 1 else "no delta at all"


def _cost(advice: Advice) -> list[str]:
    cost = advice.down.dense.up
    return [
        "",
        f"A round sends up {cost.packed:,} bytes, {cost.bits:.3g} bits a coordinate; dense float32 is {cost.dense:,}, "
        f"{cost.ratio:.3g} times as much.",
    ]


def _both_ways(advice: Advice) -> Table:
    """Return a table of a round's bytes for each downlink: dense model, compressed model and compressed model differences."""
    down = advice.down
    table = Table(box=box.SIMPLE)
    table.add_column("down")
    for title in ("bytes down", "bits a coordinate", "bytes both ways", "dense both ways"):
        table.add_column(title, justify="right")
    forms = (
        ("the model, dense", down.dense),
        (f"the model, {label(down.model)}", down.quantised),
        (f"change of a replica, {label(down.replica)}", down.shared),
    )
    for form, both in forms:
        cells = (f"{both.down.packed:,}", f"{both.down.bits:.3g}", f"{both.packed:,}", f"{both.ratio:.3g} times")
        table.add_row(form, *cells)
    return table


def _catching_up(advice: Advice) -> list[str]:
    """Return lines on a compressed downlink: the lag of the nodes' model copy, and the cost of catching up on missed rounds."""
    (guaranteed, typical), rounds = advice.down.lags, advice.down.shared.down.worth_sending
    bounds = ["no bound" if lag is None else f"at most {lag:.3g}" for lag in (guaranteed, typical)]
    return [
        "How far a replica is behind the model, in longest steps of a round: "
        f"{bounds[0]} by its guarantee, {bounds[1]} where changes compress like Gaussian vectors.",
        f"A node that missed rounds is sent their changes: less than the dense model for up to {rounds:,} rounds.",
    ]


def _compressor(field: str, text: str, options: Sequence[str] = ()) -> Compressor:
    """Build a compressor from a name or inline TOML table, plus KEY=VALUE options; ``field`` names the option in errors."""
    data: Any = toml_value(field, text) if text.lstrip().startswith("{") else {"name": text}
    data |= assignments(f"{field}-option", options)
    try:
        component = Component.model_validate(data)
    except ValidationError as error:
        raise ConfigurationError(f"{field} must have a name, got {text!r}") from error
    allowed = f"one compressor, as the theorems have: ask for each that {component.name!r} chooses from"
    require(component.name not in CHOICES, field, component.name, allowed)
    return build(field, COMPRESSORS, component, base=Compressor)
