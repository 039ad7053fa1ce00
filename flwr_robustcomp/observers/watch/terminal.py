"""The terminal view of a run: answers for the operator, and a table of nodes with their recent rounds."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Group, RenderableType
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from flwr_robustcomp.errors import printable
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.observers.records.round_record import finding_rows
from flwr_robustcomp.observers.watch.answers import Account, View

_COLOURS = {"broken": "bold red", "unusual": "yellow"}
_MARKS = {"trimmed": ("T", "red"), "rejected": ("R", "magenta"), "late": ("L", "cyan"), "staleness": ("S", "blue")}
_MOST_ROWS = 12
_STRIP = 40
"""The number of recent rounds shown in each node's row."""


def screen(view: View) -> RenderableType:
    """Return the terminal display of a run, as a renderable of the library Rich."""
    parts: list[RenderableType] = [_answers(view)]
    for node, status, seen, _, advice in finding_rows(view.records)[:_MOST_ROWS]:
        parts.append(Text.assemble((f"{node}, {status}", "bold"), f", {seen}. {advice}"))
    if view.accounts:
        parts.append(_nodes(view.accounts, view.records))
    if view.warnings:
        parts.append(Text("\n".join(map(_shown, view.warnings)), style="yellow"))
    status = f" ({view.run.status})" if view.run.status else ""
    title = Text(f"{_shown(view.run.name)}: {view.run.progress}{status}")
    return Panel(Group(*parts), title=title, title_align="left")


def _answers(view: View) -> Table:
    table = Table.grid(padding=(0, 2))
    for answer in view.answers:
        table.add_row(Text(answer.question, style="bold"), Text(_shown(answer.text), style="red" if answer.calls else ""))
    return table


def _nodes(accounts: Sequence[Account], records: Sequence[RoundRecord]) -> Table:
    """Return a table with a row per node: its finding, its exclusions, and its update's outcome in each recent round."""
    recent = [record for record in records if record["round"] > 0][-_STRIP:]
    table = Table(box=None, padding=(0, 2, 0, 0))
    for name in ("node", "finding", "trimmed", "rejected", "late", "x threshold", f"last {len(recent)} rounds"):
        table.add_column(name, no_wrap=True)
    for account in accounts[:_MOST_ROWS]:
        name = f"{account.name}, Byzantine" if account.byzantine else account.name
        ratio = "" if account.ratio is None else f"{account.ratio:.3g}"
        counts = (str(count or "") for count in (account.trimmed, account.rejected.total(), account.late))
        level = account.finding.partition(" ")[0]
        table.add_row(
            Text(name), Text(account.finding, style=_COLOURS.get(level, "")), *counts, ratio, _strip(account.node, recent)
        )
    if len(accounts) > _MOST_ROWS:
        table.add_row(f"and {len(accounts) - _MOST_ROWS} more")
    return table


def _strip(node: int, records: Sequence[RoundRecord]) -> Text:
    strip = Text()
    for record in records:
        fate = next((fate for fate in _MARKS if node in map(int, record.get(fate, ()))), None)
        mark, colour = ("·", "dim") if fate is None else _MARKS[fate]
        strip.append(mark, colour)
    return strip


def _shown(text: str) -> str:
    """Escape and truncate untrusted text from a record, so that it cannot control the terminal."""
    return printable(text, 400)
