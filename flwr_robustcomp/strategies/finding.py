"""`Finding`: what was seen of a broken or unusual node, since when, the likely causes, and what to check."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Literal

from flwr_robustcomp.defence.measurements import ROOT

Level = Literal["broken", "unusual"]

_MOST_ROWS = 20
_MOST_NODES = 5

_OF_UNUSUAL_DATA = ("opposed", "long", "held back")
"""The kinds of findings that both attackers and sound sites with other data typically get."""

_OF_ATTACKS = ("huge", "statistics", "size")
"""The other kinds of findings that attackers typically get."""


@dataclass(frozen=True)
class Finding:
    """A lasting anomaly of one node. It changes no weight, and cannot tell a bug from an attack.

    Attributes
    ----------
    node : int
        The node's id, or -1 if the finding is about the server's root.
    level : {"broken", "unusual"}
        "unusual" if data that differ from the others' could explain it as well as a bug.
    kind : str
        The symptom's name in docs/guide/troubleshooting.md.
    seen : str
        The evidence of the round in which the finding arose.
    since : int
        The round of the first reply that it rests on.
    causes : tuple of str
        Up to three bugs that have this effect.
    round_ : int
        The round in which it arose, or cleared.
    advice : str
        What to check, and what to do then.
    cleared : bool
        Whether the symptom has gone.

    Examples
    --------
    >>> from flwr_robustcomp.strategies import Finding
    >>> Finding(7, "broken", "unchanged", "it returns the weights unchanged", 2, ("no training",), 4).status
    'broken since round 2'
    """

    node: int
    level: Level
    kind: str
    seen: str
    since: int
    causes: tuple[str, ...]
    round_: int
    advice: str = ""
    cleared: bool = False

    @property
    def status(self) -> str:
        """The level and its rounds, in words."""
        if self.cleared:
            return f"cleared in round {self.round_}, {self.level} from round {self.since}"
        return f"{self.level} since round {self.since}"

    @property
    def likely(self) -> str:
        """The likely causes in words: the bugs, and unusual data or an attack if these would look the same."""
        bugs = ", ".join(self.causes)
        if self.kind in _OF_UNUSUAL_DATA:
            return f"a new site or unusual data, an attack, or a bug ({bugs})"
        return f"an attack, or a bug ({bugs})" if self.kind in _OF_ATTACKS else bugs

    def sentence(self, label: str) -> str:
        """Return the finding as the log has it, about the node with this label."""
        return f"{label} {self}" if self.node == ROOT else f"node {label} {self}"

    def __str__(self) -> str:
        if self.cleared:
            return f"no longer looks {self.level} ({self.kind})"
        return f"has looked {self.status} ({self.kind}): {self.seen}. Likely causes: {self.likely}. {self.advice}"


def ranked(findings: Iterable[Finding]) -> list[Finding]:
    """Sort findings: open ones first, and among those the broken nodes."""
    return sorted(findings, key=lambda finding: (finding.cleared, finding.level, finding.node))


def grouped(findings: Iterable[Finding]) -> list[list[Finding]]:
    """Group the findings of the same kind and advice. The groups are `ranked`, and each begins with its earliest finding."""
    groups: dict[tuple[str, str | None], list[Finding]] = {}
    for finding in ranked(findings):
        groups.setdefault((finding.kind, None if finding.cleared else finding.advice), []).append(finding)
    return [sorted(group, key=lambda finding: finding.since) for group in groups.values()]


def table(findings: Iterable[Finding], label: Callable[[int], str]) -> list[str]:
    """Return the lines of a short table with a row for like findings, and each node under its ``label``; none without any."""
    rows = []
    for group in grouped(findings):
        first = group[0]
        who = ", ".join(label(finding.node) for finding in group[:_MOST_NODES])
        if len(group) > _MOST_NODES:
            who += f" and {len(group) - _MOST_NODES} more"
        rows.append((who, first.status, first.kind, first.likely))
    shown = [("node", "status", "finding", "likely causes"), *rows[:_MOST_ROWS]]
    widths = [max(map(len, column)) for column in zip(*shown, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in shown]
    more = [f"and {len(rows) - _MOST_ROWS} more"] * (len(rows) > _MOST_ROWS)
    return ["Findings (docs/guide/troubleshooting.md):", *lines, *more] if rows else []
