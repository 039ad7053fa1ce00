"""Findings: for each node whose symptoms last, what was seen, since when, the likely causes, and what to check."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from pydantic import BaseModel

from flwr_robustcomp.errors import printable
from flwr_robustcomp.roster import Roster, quoted
from flwr_robustcomp.strategies.nodes.symptoms import Evidence, Symptom

__all__ = ["KINDS", "Finding", "Findings", "ranked", "table", "times"]

Level = Literal["broken", "unusual"]

_REPLIES, _CLEARING = 3, 5
"""A finding arises after so many replies in a row with a symptom, and clears after so many without."""

_BLATANT = 1000.0
"""From this ratio on one reply is enough. If it ruins the model, the next ones no longer stand out."""

_MOST_ENTRIES = 20
"""The most entries of a roster that is spelt out as a setting, and the most rows of a table."""

_CHECKS = {
    "input scale": "scales its inputs as the others do",
    "labels": "numbers its classes as the others do",
    "learning rate": "uses the agreed learning rate and epochs",
    "model not loaded": "loads the received model before training",
    "no training": "steps its optimiser and returns the trained weights",
    "frozen layers": "freezes the same layers as the others",
    "false size": "reports its number of training examples",
}


class _Kind(NamedTuple):
    level: Level
    seen: str
    causes: tuple[str, ...]
    replies: int = _REPLIES


_LENGTH = "its update is {ratio} times as long as the others'"
KINDS = {
    "diverged": _Kind("broken", "its training gives NaN or infinity", ("learning rate", "input scale")),
    "huge": _Kind("broken", _LENGTH, ("input scale", "learning rate", "model not loaded")),
    "statistics": _Kind(
        "broken", "its running variance {array} is {ratio} times the others'", ("input scale", "learning rate")
    ),
    "unchanged": _Kind("broken", "it returns the weights unchanged", ("no training",)),
    "opposed": _Kind("unusual", f"{_LENGTH}, and points another way", ("labels", "model not loaded"), replies=2),
    "aligned": _Kind("unusual", f"{_LENGTH}, points their way, and is clipped", ("learning rate", "input scale")),
    "long": _Kind("unusual", _LENGTH, ("labels", "model not loaded", "learning rate")),
    "size": _Kind("unusual", "it reports {ratio} times the others' examples, with an ordinary update", ("false size",)),
    "held back": _Kind("unusual", "its update is dropped or clipped hard", ("labels", "model not loaded", "input scale")),
    "short": _Kind("unusual", _LENGTH, ("learning rate", "input scale", "no training")),
    "lone array": _Kind("unusual", "too few others train {array}, which stays unchanged", ("frozen layers",)),
}
"""The meaning of each kind of symptom. A node is only unusual if honest data can have the same effect."""


@dataclass(frozen=True)
class Finding:
    """A lasting anomaly of one node. It changes no weight, and cannot tell a bug from an attack.

    Attributes
    ----------
    node : int
        The node's id.
    level : {"broken", "unusual"}
        "unusual" if data that differ from the others' could explain it as well as a bug.
    kind : str
        The symptom's name in docs/troubleshooting.md.
    seen : str
        The evidence of the round in which the finding arose.
    since : int
        The round of the first reply that it rests on.
    causes : tuple of str
        Up to three bugs that have this effect.
    advice : str
        What to check, and what to do then.
    round_ : int
        The round in which it arose, or cleared.
    cleared : bool
        Whether the symptom has gone.

    Examples
    --------
    >>> from flwr_robustcomp.strategies import Finding
    >>> Finding(7, "broken", "unchanged", "it returns the weights unchanged", 2, ("no training",), "Check it.", 4).status
    'broken since round 2'
    """

    node: int
    level: Level
    kind: str
    seen: str
    since: int
    causes: tuple[str, ...]
    advice: str
    round_: int
    cleared: bool = False

    @property
    def status(self) -> str:
        """The level and its rounds, in words."""
        if self.cleared:
            return f"cleared in round {self.round_}, {self.level} from round {self.since}"
        return f"{self.level} since round {self.since}"

    def __str__(self) -> str:
        if self.cleared:
            return f"no longer looks {self.level} ({self.kind})"
        return f"has looked {self.status} ({self.kind}): {self.seen}. Likely bugs: {', '.join(self.causes)}. {self.advice}"


class Findings(BaseModel):
    """Each node's latest finding, and the counts that raise and clear it. A node that never had a symptom takes no memory."""

    latest: dict[int, Finding] = {}
    streaks: dict[int, list[tuple[int, str]]] = {}  # round and kind of up to three last replies, which all had symptoms
    calm: dict[int, int] = {}  # for each open finding, the replies since one confirmed it
    trustable: set[int] = set()  # the nodes whose updates have only been long, and point the others' way

    def update(self, round_: int, evidence: Evidence, roster: Roster | None, *, learns: bool) -> list[Finding]:
        """Count a round's symptoms, and return the findings that arise or clear. ``learns`` says that there is a root."""
        changes = []
        self.trustable -= {node for node, symptom in evidence.symptoms.items() if symptom.kind != "aligned"}
        for node in sorted(evidence.symptoms.keys() | filter(self.doubts, evidence.fresh)):
            symptom, streak = evidence.symptoms.get(node), self.streaks.pop(node, [])
            current = self.latest[node] if node in self.calm else None
            if symptom is not None:
                streak = self.streaks[node] = [*streak, (round_, symptom.kind)][-_REPLIES:]
                kind, trusted = KINDS[symptom.kind], roster is not None and roster[node].trusted
                if current and _confirms(symptom, current):
                    self.calm[node] = 0
                    continue
                outranked = current and current.level == "broken" and kind.level != "broken"
                if not outranked and (since := _since(symptom, streak, trusted=trusted)) is not None:
                    seen = kind.seen.format(ratio=times(symptom.ratio), array=repr(printable(symptom.array)))
                    if node not in self.latest and all(name == "aligned" for _, name in streak):
                        self.trustable.add(node)
                    advice = _advice(node, symptom.kind, roster, learns=learns, trustable=self.trustable)
                    changes.append(Finding(node, kind.level, symptom.kind, seen, since, kind.causes, advice, round_))
                    self.calm[node] = 0
                    continue
            if current:
                self.calm[node] += 1
                if self.calm[node] >= _CLEARING:
                    del self.calm[node]
                    changes.append(replace(current, round_=round_, cleared=True))
        self.latest |= {finding.node: finding for finding in changes}
        return ranked(changes)

    def doubts(self, node: int) -> bool:
        """Whether a node has an open finding, or a symptom in its last reply."""
        return node in self.calm or node in self.streaks

    def model_post_init(self, context: object, /) -> None:
        """Refuse a damaged checkpoint."""
        if self.calm.keys() - self.latest.keys() or any(kind not in KINDS for run in self.streaks.values() for _, kind in run):
            raise ValueError("a count belongs to no finding or symptom")


def _confirms(symptom: Symptom, finding: Finding) -> bool:
    """Whether a symptom adds nothing to an open finding. A node that may be trusted gets a new one if it turns away."""
    kind = KINDS[symptom.kind]
    return kind.level == finding.level and (symptom.kind == "held back" or not set(kind.causes).isdisjoint(finding.causes))


def _since(symptom: Symptom, streak: list[tuple[int, str]], *, trusted: bool) -> int | None:
    """Return the first round of the replies that make a symptom a finding; None if they are too few."""
    kind = KINDS[symptom.kind]
    urgent = symptom.kind in ("huge", "statistics") and (trusted or symptom.ratio >= _BLATANT)
    needed = 1 if urgent else kind.replies
    rounds = [round_ for round_, name in streak[-needed:] if KINDS[name].level in ("broken", kind.level)]
    return rounds[0] if len(rounds) == needed else None


def _advice(node: int, name: str, roster: Roster | None, *, learns: bool, trustable: Collection[int]) -> str:
    """Return what to check. Trust is offered only where it cannot turn the step: wrong labels look just like rare data."""
    kind, trusted = KINDS[name], roster is not None and roster[node].trusted
    *others, last = (_CHECKS[cause] for cause in kind.causes)
    check = f"Check that it {', '.join([*others, f'and {last}']) if others else last}."
    check += " It is trusted, so the defence does not hold it back." * trusted
    if kind.level == "broken":
        return check + " Remove its trust from the roster until it is mended." * trusted
    if name in ("size", "lone array"):
        return f"{check} If that is intended, see docs/troubleshooting.md."
    check += " Its data may also just differ"
    if roster is None or trusted or name == "short":
        return f"{check}."
    if learns:
        return f"{check}: then add clean examples of that kind to the root's."
    if node not in trustable:
        return f"{check}: clean examples of every kind of site, passed as root=, would settle that."
    if roster.in_file or len(roster.sites) + len(trustable) > _MOST_ENTRIES:  # nodes can read the run config
        return f"{check}. If you know that they do, give it trusted = true in the roster."
    sites = {**roster.sites, **{roster.key(other): replace(roster[other], trusted=True) for other in sorted(trustable)}}
    line = f"robustcomp.strategy.roster = {quoted(Roster(sites).inline())}"
    return f"{check}. If you know that they do, put this in the run config: {line}"


def times(ratio: float) -> str:
    """Format a ratio with two significant digits."""
    return f"{float(f'{ratio:.2g}'):,g}"


def ranked(findings: Iterable[Finding]) -> list[Finding]:
    """Sort findings: open ones first, and among those the broken nodes."""
    return sorted(findings, key=lambda finding: (finding.cleared, finding.level, finding.node))


def table(findings: Iterable[Finding], label: Callable[[int], str]) -> list[str]:
    """Return the lines of a short table of findings, with each node under its ``label``; none if there are no findings."""
    rows = [(label(finding.node), finding.status, finding.kind, ", ".join(finding.causes)) for finding in ranked(findings)]
    shown = [("node", "status", "finding", "likely bugs"), *rows[:_MOST_ENTRIES]]
    widths = [max(map(len, column)) for column in zip(*shown, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in shown]
    more = [f"and {len(rows) - _MOST_ENTRIES} more"] * (len(rows) > _MOST_ENTRIES)
    return ["Findings (docs/troubleshooting.md):", *lines, *more] if rows else []
