"""`robustcomp roster`: draft a roster (the operator's list of node names, data sizes and trust) from a recorded run."""

from __future__ import annotations

import math
import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.records.record import RoundRecord, node_names
from flwr_robustcomp.observers.records.state import read_runs
from flwr_robustcomp.roster import PARTITION, quoted

__all__ = ["roster_command"]

_HEADER = """\
# A draft. The sizes are what the nodes reported, and a Byzantine node reports what it likes.
# Check each size with its site, name the nodes, and set trusted = true only where you vouch for a node."""


def roster_command(
    folder: Annotated[Path, typer.Argument(help="Folder that run or an app's Recorder wrote to.")],
) -> None:
    """Print a draft TOML node list (roster) with the example counts of the last recorded run."""
    runs = [run.records for run in read_runs(folder).values() if run.round_ > 0]
    if not runs:
        raise ConfigurationError(f"{folder} must hold a run's record, got none: give the strategy on_round=Recorder(folder)")
    entries = _entries(runs[-1])
    if not entries:
        raise ConfigurationError(f"{folder} records no sizes: a simulation with equal nodes has none, and needs no roster")
    typer.echo("\n\n".join([_HEADER, *entries]).encode())  # TOML is UTF-8 in any locale


def _entries(records: Sequence[RoundRecord]) -> list[str]:
    """Return a TOML table per node of a run: its name, median reported example count, and ``trusted = false``."""
    reported: dict[int, list[int]] = defaultdict(list)
    for record in records:
        for node, size in record.get("node_examples", {}).items():
            reported[int(node)].append(math.ceil(size))
    deployed = any("kept_nodes" in record for record in records)
    if not deployed and not reported:
        return []
    names, dropped = node_names(records), Counter(node for record in records for node in record.get("trimmed", ()))
    fields = ("kept_nodes", "late", "abstained_nodes", "arrived")
    seen = {int(node) for record in records for field in fields for node in record.get(field) or ()}
    entries = []
    for node in sorted({*seen, *reported, *dropped, *names}):
        key = str(node) if deployed else f"{PARTITION}{node}"
        name = names.get(node, "")
        if re.fullmatch(f"{PARTITION}[0-9]+", name):  # an app's simulation, whose ids can change from run to run
            key = name
            name = ""
        lines = [f"[{key}]", f"name = {quoted(name)}" if name else '# name = ""']
        if sizes := reported.get(node):
            varied = f"  # reported {min(sizes)} to {max(sizes)}" if min(sizes) < max(sizes) else ""
            lines.append(f"examples = {statistics.median_low(sizes)}{varied}")
        else:
            lines.append("# examples: none reported")
        drops = f"  # dropped in {dropped[node]} of {records[-1]['round']} rounds" if dropped[node] else ""
        entries.append("\n".join([*lines, f"trusted = false{drops}"]))
    return entries
