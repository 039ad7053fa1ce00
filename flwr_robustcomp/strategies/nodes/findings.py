"""`Findings` follows each node's symptoms over the rounds, and raises and clears its `Finding`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

from pydantic import BaseModel

from flwr_robustcomp.errors import printable
from flwr_robustcomp.strategies.finding import Finding, Level, ranked
from flwr_robustcomp.strategies.nodes.symptoms import FAR_OUT, Evidence, Symptom

__all__ = ["KINDS", "Findings", "times"]

_REPLIES, _CLEARING = 3, 5
"""A finding arises after so many replies in a row with a symptom, and clears after so many without."""

_BLATANT = 1000.0
"""From this ratio on one reply is enough. If it ruins the model, the next ones no longer stand out."""


class _Kind(NamedTuple):
    level: Level
    seen: str
    causes: tuple[str, ...]
    replies: int = _REPLIES


_SCALE, _LABELS, _RATE, _STALE = "input scale", "labels", "learning rate", "model not loaded"
_LENGTH = "its update is {ratio} times as long as the others'"
KINDS = {
    "diverged": _Kind("broken", "its training gives NaN or infinity", (_RATE, _SCALE)),
    "huge": _Kind("broken", _LENGTH, (_SCALE, _RATE, _STALE)),
    "statistics": _Kind("broken", "its running statistic {array} is {ratio} times the others'", (_SCALE, _RATE)),
    "unchanged": _Kind("broken", "it returns the weights unchanged", ("no training",)),
    "opposed": _Kind(
        "unusual", "its update points away from the others' ({ratio} x their length)", (_LABELS, _STALE, _SCALE), replies=2
    ),
    "aligned": _Kind("unusual", f"{_LENGTH}, points their way, and is clipped", (_RATE, _SCALE)),
    "long": _Kind("unusual", _LENGTH, (_LABELS, _STALE, _RATE)),
    "held back": _Kind("unusual", "its update is dropped or clipped hard", (_LABELS, _STALE, _SCALE)),
    "short": _Kind("unusual", _LENGTH, (_RATE, _SCALE, "no training")),
    "pair": _Kind("unusual", "its reply is {ratio} times the only other node's, and either may be wrong", (_SCALE, _RATE)),
    "size": _Kind("unusual", "it reports {ratio} times the others' examples, with an ordinary update", ("false size",)),
    "lone array": _Kind("unusual", "too few others train {array}, which stays unchanged", ("frozen layers",)),
    "root fails": _Kind("broken", "{detail}", ("root function",), replies=1),
    "root opposed": _Kind(
        "unusual", "even the best third of the nodes point against it", ("used examples", "class shares", "other training")
    ),
}
"""The meaning of each kind of symptom. A node is only unusual if honest data can have the same effect."""


class Findings(BaseModel):
    """Each node's latest finding, and the counts that raise and clear it. A node that never had a symptom takes no memory."""

    latest: dict[int, Finding] = {}
    streaks: dict[int, list[tuple[int, str]]] = {}  # round and kind of up to three last replies, which all had symptoms
    calm: dict[int, int] = {}  # for each open finding, the replies since one confirmed it
    onsets: dict[int, int] = {}  # the first round of each latest finding, or of those that it has replaced
    trustable: set[int] = set()  # the nodes with a finding whose symptoms have all been "aligned"

    def model_post_init(self, context: object, /) -> None:
        """Refuse a damaged checkpoint."""
        if self.calm.keys() - self.latest.keys() or any(kind not in KINDS for run in self.streaks.values() for _, kind in run):
            raise ValueError("a count belongs to no finding or symptom")

    def __setstate__(self, state: dict[Any, Any]) -> None:
        """Load a pickle. One of 0.5.0 has no onsets."""
        super().__setstate__(state)
        vars(self).setdefault("onsets", {})

    def doubts(self, node: int) -> bool:
        """Whether a node has an open finding, or a symptom in its last reply."""
        return node in self.calm or node in self.streaks

    def onset(self, node: int) -> int:
        """Return the round in which the trouble behind a node's latest finding began."""
        return self.onsets.get(node, self.latest[node].since)

    def update(
        self, round_: int, evidence: Evidence, trusted: Callable[[int], bool], advice: Callable[[Finding], str]
    ) -> list[Finding]:
        """Count a round's symptoms, and return the findings that arise or clear."""
        self.trustable -= {node for node, symptom in evidence.symptoms.items() if symptom.kind != "aligned"}
        nodes = evidence.symptoms.keys() | filter(self.doubts, evidence.fresh)
        changes = ranked(filter(None, (self._follow(n, round_, evidence.symptoms.get(n), trusted(n)) for n in nodes)))
        changes = [finding if finding.cleared else replace(finding, advice=advice(finding)) for finding in changes]
        self.latest |= {finding.node: finding for finding in changes}
        return changes

    def _follow(self, node: int, round_: int, symptom: Symptom | None, trusted: bool) -> Finding | None:
        """Count one reply, and return the finding that it raises or clears, if any."""
        streak, current = self.streaks.pop(node, []), self.latest[node] if node in self.calm else None
        if symptom is not None:
            streak = self.streaks[node] = [*streak, (round_, symptom.kind)][-_REPLIES:]
        if current is not None:
            self.calm[node] = 0 if symptom and _confirms(symptom, current) else self.calm[node] + 1
        lapsed = current is None or self.calm[node] >= _CLEARING
        if symptom is not None and (since := _since(symptom, streak, trusted=trusted)) is not None:
            kind = KINDS[symptom.kind]
            # A new symptom replaces an open finding at once, unless it is the milder one.
            if lapsed or (current and self.calm[node] and current.level in ("unusual", kind.level)):
                if node not in self.latest and all(name == "aligned" for _, name in streak):
                    self.trustable.add(node)
                self.onsets[node] = since if current is None else self.onset(node)
                self.calm[node] = 0
                seen = kind.seen.format(ratio=times(symptom.ratio), array=repr(printable(symptom.array)), detail=symptom.detail)
                return Finding(node, kind.level, symptom.kind, seen, since, kind.causes, round_)
        if current is not None and lapsed:
            del self.calm[node]
            return replace(current, round_=round_, cleared=True)
        return None


def _confirms(symptom: Symptom, finding: Finding) -> bool:
    """Whether a symptom adds nothing to an open finding. A node that may be trusted gets a new one if it turns away."""
    kind = KINDS[symptom.kind]
    if (finding.kind, symptom.kind) == ("aligned", "opposed"):
        return False
    return kind.level == finding.level and (symptom.kind == "held back" or not set(kind.causes).isdisjoint(finding.causes))


def _since(symptom: Symptom, streak: list[tuple[int, str]], *, trusted: bool) -> int | None:
    """Return the first round of the replies that make a symptom a finding; None if they are too few."""
    kind = KINDS[symptom.kind]
    needed = 1 if symptom.kind in FAR_OUT and (trusted or symptom.ratio >= _BLATANT) else kind.replies
    rounds = [round_ for round_, name in streak[-needed:] if KINDS[name].level in ("broken", kind.level)]
    return rounds[0] if len(rounds) == needed else None


def times(ratio: float) -> str:
    """Format a ratio with two significant digits."""
    return f"{float(f'{ratio:.2g}'):,g}"
