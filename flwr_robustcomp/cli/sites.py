"""`robustcomp sites` and `roster`: the accounts of a run's sites, and a roster drafted from them."""

from __future__ import annotations

import json
import math
import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

import typer
from rich import filesize
from rich.table import Column, Table

from flwr_robustcomp._internal.files import replace_file
from flwr_robustcomp._internal.tables import csv_text
from flwr_robustcomp.cli.console import out, say
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.observers.records.record import RoundRecord, node_names
from flwr_robustcomp.observers.records.site_table import SiteAccount, site_accounts
from flwr_robustcomp.observers.records.state import RunState, read_runs
from flwr_robustcomp.roster import PARTITION, quoted
from flwr_robustcomp.wire.privacy import Spent

_UNKNOWN = "-"


def sites_command(
    folder: Annotated[Path, typer.Argument(help="The folder of the app's Recorder.")],
    file: Annotated[Path | None, typer.Option("--out", help="Also write the table to a .csv or .json file.")] = None,
    name: Annotated[str | None, typer.Option("--run", help="The run, as watch names it; by default the latest.")] = None,
) -> None:
    """Print a table by site: rounds sampled, answered and dropped, the reasons, its share of the model, bytes and privacy."""
    require(file is None or file.suffix.lower() in (".csv", ".json"), "out", str(file), "a .csv or .json file")
    name, run = _chosen_run(folder, name)
    sites = site_accounts(run)
    abandoned = sum(map(len, run.abandoned))
    say(f"{name}, up to round {run.round_}" + (f", without {abandoned} abandoned rounds" if abandoned else ""))
    out.print(_table(sites, ("sampled", "answered", "dropped", "share", "up", "down"), "reasons"))
    if private := [site for site in sites if site.privacy is not None]:  # one table would not fit a terminal
        out.print("", _table(private, ("epsilon", "delta"), "neighbours"))
    if file is not None:
        file.parent.mkdir(parents=True, exist_ok=True)
        replace_file(file, _as_json(sites) if file.suffix.lower() == ".json" else _as_csv(sites))
        say(f"The table is in {file}")


def _chosen_run(folder: Path, name: str | None) -> tuple[str, RunState]:
    runs = {
        run.line.shown_name: run
        for run in read_runs(folder).values()
        if run.line is not None and run.line.deployment is not None and (run.round_ or run.abandoned)
    }
    if not runs:
        raise ConfigurationError(f"folder must be that of an app's Recorder, with a round in it, got {str(folder)!r}")
    name = list(runs)[-1] if name is None else name
    require(name in runs, "--run", name, f"a name that watch shows ({', '.join(map(repr, runs))})")
    return name, runs[name]


def _table(sites: Sequence[SiteAccount], figures: Sequence[str], words: str) -> Table:
    """Return a table of the ``figures`` that any site has, and of a last column of ``words``."""
    rows = [_shown(site) for site in sites]
    titles = [title for title in figures if any(row[title] != _UNKNOWN for row in rows)]
    numbers = [Column(title, justify="right", no_wrap=True) for title in titles]
    table = Table(Column("site", overflow="fold"), *numbers, Column(words, overflow="fold"), box=None, pad_edge=False)
    for row in rows:
        table.add_row(*(row[str(column.header)] for column in table.columns))
    return table


def _shown(site: SiteAccount) -> dict[str, str]:
    return {
        "site": site.name.replace("\n", r"\n") or str(site.node),
        "sampled": str(site.sampled),
        "answered": str(site.answered),
        "dropped": str(site.dropped),
        "share": _UNKNOWN if site.share is None else f"{site.share:.1%}",
        "up": _UNKNOWN if site.bytes_up is None else filesize.decimal(site.bytes_up),
        "down": _UNKNOWN if site.bytes_down is None else filesize.decimal(site.bytes_down),
        "epsilon": _UNKNOWN if site.privacy is None else f"{site.privacy.epsilon:.3g}",
        "delta": _UNKNOWN if site.privacy is None else f"{site.privacy.delta:.3g}",
        "neighbours": _UNKNOWN if site.privacy is None else site.privacy.neighbours or "not recorded",
        "reasons": _reasons(site),
    }


def _reasons(site: SiteAccount) -> str:
    return ", ".join(f"{count} {reason}" for reason, count in site.reasons.most_common())


def _exported(site: SiteAccount) -> dict[str, Any]:
    privacy = site.privacy._asdict() if site.privacy else dict.fromkeys(Spent._fields)
    fields = {name: value for name, value in vars(site).items() if name != "privacy"}
    share = None if site.share is None else round(site.share, 6)
    return fields | {"node": str(site.node), "share": share, **privacy}


def _as_json(sites: Sequence[SiteAccount]) -> bytes:
    """Return the table as a list of objects. An id is a text, because JSON's readers round large numbers."""
    return (json.dumps(list(map(_exported, sites)), indent=2, ensure_ascii=False) + "\n").encode()


def _as_csv(sites: Sequence[SiteAccount]) -> bytes:
    rows = [_exported(site) | {"reasons": _reasons(site)} for site in sites]
    cells = [["" if value is None else str(value) for value in row.values()] for row in rows]
    return csv_text([list(_exported(SiteAccount())), *cells]).encode()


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
