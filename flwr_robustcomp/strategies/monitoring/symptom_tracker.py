"""`SymptomTracker`, which turns lasting symptoms into findings, and the advice on them."""

from __future__ import annotations

from collections.abc import Callable, Collection, KeysView
from dataclasses import dataclass, replace
from typing import NamedTuple

from pydantic import BaseModel

from flwr_robustcomp.construction import replaced
from flwr_robustcomp.defence.measurements import CLIMBS, OTHER_INPUTS, ROOT, TRIGGER, Symptom
from flwr_robustcomp.errors import printable
from flwr_robustcomp.roster import Roster, quoted
from flwr_robustcomp.strategies.finding import Finding, Level, ranked
from flwr_robustcomp.strategies.monitoring.symptoms import FAR_OUT, HUGE_NORM, Evidence

_REPLIES = 3
"""A finding arises after so many replies in a row with a symptom."""

_CLEARING = 5
"""It clears after so many without."""

_BLATANT = 1000.0
"""From this ratio on one reply is enough. If it ruins the model, the next ones no longer stand out."""


class _Kind(NamedTuple):
    level: Level
    seen: str
    causes: tuple[str, ...]
    replies: int = _REPLIES


_SCALE = "input scale"
_LABELS = "labels"
_RATE = "learning rate"
_STALE = "model not loaded"
_LENGTH = "its update is {ratio} times as long as the others'"
KINDS = {
    "diverged": _Kind("broken", "its training gives NaN or infinity", (_RATE, _SCALE)),
    "huge": _Kind("broken", _LENGTH, (_SCALE, _RATE, _STALE)),
    "statistics": _Kind("broken", "its running statistic {array} is {ratio} times the others'", (_SCALE, _RATE)),
    "unchanged": _Kind("broken", "it returns the weights unchanged", ("no training",)),
    CLIMBS: _Kind("broken", "its updates climb its own loss, where training would descend it", ("reversed update", _RATE)),
    "opposed": _Kind(
        "unusual", "its update disagrees with the others' ({ratio} x their length)", (_LABELS, _STALE, _SCALE), replies=2
    ),
    "aligned": _Kind("unusual", f"{_LENGTH}, points their way, and is clipped", (_RATE, _SCALE)),
    "long": _Kind("unusual", _LENGTH, (_LABELS, _STALE, _RATE)),
    "held back": _Kind("unusual", "its update is dropped or clipped hard", (_LABELS, _STALE, _SCALE)),
    "short": _Kind("unusual", _LENGTH, (_RATE, _SCALE, "no training")),
    "pair": _Kind("unusual", "its reply is {ratio} times the only other node's, and either may be wrong", (_SCALE, _RATE)),
    "size": _Kind("unusual", "it reports {ratio} times the others' examples, with an ordinary update", ("false size",)),
    "lone array": _Kind(
        "unusual", "too few others train {array}, which stays unchanged", ("frozen layers", "an expert or head of its own")
    ),
    OTHER_INPUTS: _Kind(
        "unusual",
        "its updates of {array} show inputs that the other nodes lack",
        ("a backdoor's trigger", "a watermark", "a new site or another device"),
    ),
    TRIGGER: _Kind(
        "unusual",
        "it has taught {array} a strong response to one pattern that the other nodes' inputs lack",
        ("a backdoor's trigger", "a mark on some of its examples"),
    ),
    "root fails": _Kind("broken", "{detail}", ("root function",), replies=1),
    "root opposed": _Kind(
        "unusual", "even the best third of the nodes point against it", ("used examples", "class shares", "other training")
    ),
}
"""The meaning of each kind of symptom. A node is only unusual if honest data can have the same effect."""


class SymptomTracker(BaseModel):
    """Each node's latest finding, and the counts that raise and clear it. A node that never had a symptom takes no memory."""

    latest: dict[int, Finding] = {}
    streaks: dict[int, list[tuple[int, str]]] = {}  # round and kind of up to three last replies, which all had symptoms
    calm: dict[int, int] = {}  # for each open finding, the replies since one confirmed it
    onsets: dict[int, int] = {}  # the first round of each latest finding, or of those that it has replaced
    trustable: set[int] = set()  # the nodes with a finding whose symptoms have all been "aligned"
    held: dict[int, int] = {}  # how many of a node's last replies in a row were held back
    told_held: set[int] = set()  # the nodes whose latest finding says that they are held back

    def model_post_init(self, context: object, /) -> None:
        """Refuse a damaged checkpoint."""
        kinds = {kind for streak in self.streaks.values() for _, kind in streak}
        if self.calm.keys() - self.latest.keys() or kinds - KINDS.keys():
            raise ValueError("a count belongs to no finding or symptom")

    @property
    def open_nodes(self) -> KeysView[int]:
        """The nodes with a finding that has not cleared."""
        return self.calm.keys()

    def doubts(self, node: int) -> bool:
        """Whether a node has an open finding, or a symptom in its last reply."""
        return node in self.open_nodes or node in self.streaks

    def onset(self, node: int) -> int:
        """Return the round in which the trouble behind a node's latest finding began."""
        return self.onsets.get(node, self.latest[node].since)

    def update(
        self, round_: int, evidence: Evidence, trusted: Callable[[int], bool], advice: Callable[[Finding], str]
    ) -> list[Finding]:
        """Count a round's symptoms, and return the findings that arise or clear."""
        self.trustable -= {node for node, symptom in evidence.symptoms.items() if symptom.kind != "aligned"}
        nodes = evidence.symptoms.keys() | filter(self.doubts, evidence.fresh)
        followed = [self._follow(node, round_, evidence.symptoms.get(node), trusted(node)) for node in nodes]
        changes = ranked(finding for finding in followed if finding is not None)
        self.told_held -= {finding.node for finding in changes}
        self.told_held |= {finding.node for finding in changes if finding.node in self.held and not finding.cleared}
        for i, finding in enumerate(changes):  # only now, because the advice names all trustable nodes
            if not finding.cleared:
                changes[i] = replace(finding, advice=advice(finding))
        self.latest |= {finding.node: finding for finding in changes}
        return changes

    def _follow(self, node: int, round_: int, symptom: Symptom | None, trusted: bool) -> Finding | None:
        """Count one reply, and return the finding that it raises or clears, if any."""
        earlier = self.streaks.pop(node, [])
        held_before = self.held.pop(node, 0)
        candidate = None
        if symptom is not None:
            if symptom.share is not None:
                self.held[node] = held_before + 1
            self.streaks[node] = [*earlier, (round_, symptom.kind)][-_REPLIES:]
            since = _since(symptom, self.streaks[node], trusted=trusted)
            if since is not None:
                candidate = _finding(node, symptom, since, round_)
        if node in self.open_nodes:
            return self._follow_open(self.latest[node], round_, symptom, candidate)
        if candidate is None:
            return None
        if node not in self.latest and all(kind == "aligned" for _, kind in self.streaks[node]):
            self.trustable.add(node)
        self.onsets[node] = candidate.since
        self.calm[node] = 0
        return candidate

    def _follow_open(self, current: Finding, round_: int, symptom: Symptom | None, candidate: Finding | None) -> Finding | None:
        """Count a reply of a node with an open finding. A ``candidate`` replaces that at once, unless it is the milder one."""
        node = current.node
        is_newly_held = current.level == "unusual" and self.held.get(node, 0) >= _REPLIES and node not in self.told_held
        if symptom is not None and _confirms(symptom, current) and not is_newly_held:
            self.calm[node] = 0
            return None
        self.calm[node] += 1
        has_lapsed = self.calm[node] >= _CLEARING
        if candidate is not None and (has_lapsed or current.level in ("unusual", candidate.level)):
            self.onsets[node] = min(self.onset(node), candidate.since)
            self.calm[node] = 0
            if candidate.kind == current.kind:  # it only adds that the node is held back
                return replace(candidate, since=current.since)
            return candidate
        if has_lapsed:
            del self.calm[node]
            return replace(current, round_=round_, cleared=True)
        return None


def _finding(node: int, symptom: Symptom, since: int, round_: int) -> Finding:
    kind = KINDS[symptom.kind]
    seen = kind.seen.format(ratio=times(symptom.ratio), array=repr(printable(symptom.array)), detail=symptom.detail)
    if symptom.share is not None and kind.level == "unusual":
        seen += f"; {printable(symptom.detail)} leaves it {symptom.share:.0%} of the weight that FedAvg would give it"
    return Finding(node, kind.level, symptom.kind, seen, since, kind.causes, round_)


def _confirms(symptom: Symptom, finding: Finding) -> bool:
    """Whether a symptom adds nothing to an open finding. A node that may be trusted gets a new one if it turns away."""
    kind = KINDS[symptom.kind]
    if (finding.kind, symptom.kind) == ("aligned", "opposed"):
        return False
    if finding.kind == "huge" and symptom.kind == "long":  # a node does not become a new site as the others converge
        return symptom.ratio > HUGE_NORM
    return kind.level == finding.level and (symptom.kind == "held back" or not set(kind.causes).isdisjoint(finding.causes))


def _since(symptom: Symptom, streak: list[tuple[int, str]], *, trusted: bool) -> int | None:
    """Return the first round of the replies that make a symptom a finding; None if they are too few."""
    if symptom.since is not None:
        return symptom.since
    kind = KINDS[symptom.kind]
    needed = kind.replies
    if symptom.kind in FAR_OUT and (trusted or symptom.ratio >= _BLATANT):
        needed = 1
    rounds = [round_ for round_, name in streak[-needed:] if KINDS[name].level in ("broken", kind.level)]
    if len(rounds) != needed:
        return None
    return rounds[0]


def times(ratio: float) -> str:
    """Format a ratio with two significant digits."""
    return f"{float(f'{ratio:.2g}'):,g}"


USE_DEFAULTS = "The default rule and filters drop fewer, if you changed them"

_CHECKS = {
    "input scale": "scales its inputs as the others do",
    "labels": "encodes its labels or targets as the others do",
    "learning rate": "uses the agreed learning rate and epochs",
    "model not loaded": "loads the received model before training",
    "no training": "steps its optimiser and returns the trained weights",
    "reversed update": "minimises its loss, and returns its trained weights without changing the sign of the update",
    "false size": "reports its number of training examples",
    "root function": "trains the model that it gets, and returns all of its arrays",
    "used examples": "has examples that the first model was not trained on",
    "class shares": "has the classes in about the nodes' proportions",
    "other training": "uses the nodes' labels and preprocessing (and returns weights, unless its TrustedRoot says otherwise)",
}

_TELL_INPUTS = (
    "The first round is an estimate. Look at its examples: a trigger is on some that share one label, a watermark on those of "
    "any label, and another device changes them all. A trigger, or harm to the model, is a reason to go back. "
    "This strict run drops the node, unless the roster trusts it."
)

_FOR_TRIGGER = (
    "The run drops the node, unless the roster trusts it, and takes the pattern out of a single model. Look for a mark on "
    "those of its examples that share one label, and test the model with that mark. Earlier rounds' models still respond to it."
)

_FOR_LONE_ARRAY = (
    "Check that it freezes the same layers as the others. If only this node is meant to train that array, and you accept that "
    "attackers can then move frozen layers, put this in the run config: robustcomp.strategy.stages.array-limit = false"
)

_IF_SOUND = "A trusted node counts in full, and can ruin the model. Only if you know that its data and code are sound,"
_REMEDIES = "If it proves sound, see docs/guide/defence.md#sites-that-differ for how to give it its full weight."
_TRUST_IN_ROSTER = "give it trusted = true in the roster."

_MOST_HELD = 3
"""If more nodes are held back, they share one line in the log, and do not each get their own setting."""

_MOST_ENTRIES = 20
"""The most entries of a roster that is spelt out as a setting."""


@dataclass(frozen=True)
class Remedies:
    """The settings that a run may be advised to change: its ``roster`` if not None, and a root that it has or could take."""

    roster: Roster | None = None
    has_root: bool = False
    takes_root: bool = False

    def for_node(
        self, finding: Finding, trustable: Collection[int], held: Collection[int] = (), new: Collection[int] = ()
    ) -> str:
        """Return what to check at a finding's node, and what to do if its data are the cause.

        Wrong labels look just like rare data, so only clean examples can settle that. Trust is safe for the ``trustable``
        nodes, whose updates point the others' way and so cannot turn the step. For a node that is ``held`` back, it is a
        risk, so only one that looks like a ``new`` site gets the setting spelt out.
        """
        advice = self._checks(finding, trustable)
        node = finding.node
        if self.roster is None or self.has_root or finding.level == "broken" or node not in held or node in trustable:
            return advice
        if node not in new:
            return f"{advice} {_REMEDIES}"
        if len(set(held).intersection(new)) > _MOST_HELD:
            return f"{advice} {_IF_SOUND} {_TRUST_IN_ROSTER}"
        return f"{advice} {_IF_SOUND} {_trust([node], self.roster)}"

    def _checks(self, finding: Finding, trustable: Collection[int]) -> str:
        if finding.kind == OTHER_INPUTS:
            return _TELL_INPUTS
        if finding.kind == TRIGGER:
            return _FOR_TRIGGER
        if finding.kind == "lone array":
            return _FOR_LONE_ARRAY
        checks = [_CHECKS[cause] for cause in finding.causes]
        if len(checks) > 1:
            checks[-1] = f"and {checks[-1]}"
        check = f"Check that it {', '.join(checks)}."
        if finding.node == ROOT:
            return f"{check} Meanwhile the nodes judge each other."
        if self.roster is not None and self.roster[finding.node].trusted:
            check += " It is trusted, so the defence does not hold it back."
            if finding.level == "broken":
                check += " Remove its trust from the roster until it is mended."
            return check
        if finding.level == "broken" or finding.kind in ("size", "short", "pair"):
            return check
        check += " Its data may also just differ"
        if self.has_root:
            return f"{check}: then add clean examples of that kind to the root's. A mended node regains its weight slowly."
        if self.roster is not None and finding.node in trustable:
            return f"{check}. If you know that they do, {_trust(trustable, self.roster)}"
        if self.takes_root:
            return f"{check}: clean examples of every kind of site, passed as root=, can help to tell."
        return f"{check}."

    def for_sizes(self, examples: float, *, proven: bool) -> str:
        """Return the advice for large nodes that lack weight. Their sizes may be believed only once they are ``proven``."""
        if proven:
            return (
                f"They have kept looking sound. If they do have {examples:,.0f} examples, and no node lies about its size, "
                'put this in the run config: robustcomp.strategy.weighting = "examples"'
            )
        check = f"Check that they have {examples:,.0f} examples in all, and load the received model before training."
        if self.takes_root:
            check += " Clean examples, passed as root=, can give them more weight."
        return check


def _trust(nodes: Collection[int], roster: Roster) -> str:
    if roster.in_file or len(roster.sites) + len(nodes) > _MOST_ENTRIES:  # every node can read the run config
        return _TRUST_IN_ROSTER
    sites = dict(roster.sites)
    for node in sorted(nodes):
        sites[roster.key(node)] = replaced(roster[node], trusted=True)
    return f"put this in the run config: robustcomp.strategy.roster = {quoted(Roster(sites).inline())}"
