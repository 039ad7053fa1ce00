"""Diagnostics across rounds: findings, alarms, warnings about the settings, and failures common to all nodes."""

from __future__ import annotations

import math
import re
import statistics
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from pydantic import BaseModel, Field

from flwr_robustcomp.defence.measurements import ROOT, TRIGGER, listed, node_label
from flwr_robustcomp.defence.verdicts import Reason, Rejection
from flwr_robustcomp.errors import printable
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.finding import Finding, grouped, ranked, table
from flwr_robustcomp.strategies.monitoring.changes import ChangeWatch, Incident, good_by_steps
from flwr_robustcomp.strategies.monitoring.symptom_tracker import USE_DEFAULTS, Remedies, SymptomTracker, times
from flwr_robustcomp.strategies.monitoring.symptoms import FAR_OUT, Evidence
from flwr_robustcomp.strategies.report import UNAVAILABLE, RoundReport
from flwr_robustcomp.strategies.round_plan import RoundPlan

Drops = tuple[frozenset[int], frozenset[int]]
"""One round's node ids: (those whose updates the Byzantine filters kept, those whose updates they dropped)."""

_SIGNIFICANCE = 0.05


def weigh_drops(rounds: Collection[Drops]) -> tuple[set[int], bool]:
    """Return (the nodes that filters dropped significantly more often than by chance, whether that test was conclusive).

    Conclusive means that at least half of all drops hit nodes that took part in enough rounds to reach significance.

    Let r be the share of replies that were dropped and n the number of nodes. A node that took part in k rounds and was dropped
    in j of them stands out if n P(Binomial(k, r) >= j) < 0.05 (Bonferroni's bound).

    Examples
    --------
    >>> nodes = frozenset(range(10))
    >>> weigh_drops([(nodes - {3, t}, frozenset({3, t})) for t in range(10)])
    ({3}, True)
    """
    replies = Counter(node for kept, out in rounds for node in kept | out)
    drops = Counter(node for _, out in rounds for node in out)
    if not drops:
        return set(), False
    drop_rate = drops.total() / replies.total()
    level = _SIGNIFICANCE / len(replies)
    outliers = {node for node in drops if _binomial_tail(drops[node], replies[node], drop_rate) < level}
    testable_drops = sum(count for node, count in drops.items() if drop_rate ** replies[node] < level)
    return outliers, 2 * testable_drops >= drops.total()


def _binomial_tail(successes: int, trials: int, chance: float) -> float:
    """Return P(Binomial(trials, chance) >= successes)."""
    return sum(math.comb(trials, k) * chance**k * (1 - chance) ** (trials - k) for k in range(successes, trials + 1))


WayBack = Callable[[int, Collection[int], bool], str | None]
"""Returns the command that goes back to a round without some nodes, if a checkpoint allows that. The flag marks an alarm's."""

_ROUNDS = 10
"""So many rounds of drops are remembered."""

_WITH_DROPS = 8
"""So many of the remembered rounds must have drops for a warning that the filters trim honest minorities."""


_SIZE_ROUNDS = 3
"""Advice on sizes waits so many rounds, in which a large node's bug can show."""

_PROOF = 1.25
"""Advice to believe sizes waits until the model has moved this many times as far as a large node's update reaches.

A node that never loads the model keeps pointing at one place, and looks sound until the model has passed it.
"""

_MISPLACED = 0.2
"""Warn when a group of nodes' share of the data exceeds its share of the aggregation weight by at least this much."""

_TO_GO_BACK = "To go back without it, and undo any harm that it has done, stop the app, and start it again after this command:"
_IF_AT_FAULT = "If it is at fault, go back to before round {} without it (docs/guide/deploy.md#go-back-without-a-site)."
_AFTER_COLLAPSE = "The model has been in trouble since round {}, which may be the only cause: follow the alarm first."

_MOST_LINES = 8
"""The most findings that one round logs."""


class NodeWatch(BaseModel):
    """Turns the rounds' evidence into findings and alarms. It changes no weights.

    Three warnings concern the settings instead of a node, and come once per run: that large nodes get much less weight than
    their reported share of the data, later that their sizes could be believed, and that filters drop all nodes about equally.
    """

    rounds: int = 0
    told: set[str] = set()  # the topics of the warnings given so far
    drops: list[Drops] = []
    findings: SymptomTracker = Field(default_factory=SymptomTracker)
    collapse: Incident | None = None  # the latest one
    unproven: float | None = None  # after the first warning on sizes, how far the model has yet to move (`_PROOF`)

    def judge(
        self,
        report: RoundReport,
        roster: Roster | None,
        evidence: Evidence | None = None,
        *,
        plan: RoundPlan | None = None,
        steps: Iterable[float] = (),
        way_back: WayBack | None = None,
        changes: ChangeWatch | None = None,
    ) -> RoundReport:
        """Record a round; return its report with the findings, warnings and alarm.

        ``roster`` is None for a strategy that takes none. ``steps`` are the norms of the latest steps, and ``changes`` those of
        the nodes, this round's included.
        """
        plan = plan or RoundPlan()
        evidence = evidence or Evidence()
        changes = changes or ChangeWatch()
        known_nodes = roster or Roster().resolved(report.partitions)
        alarm = self._alarm(report, known_nodes, evidence, steps, changes, way_back)
        # Trust, sizes and a root would each void a privacy guarantee.
        if plan.private:
            remedies = Remedies()
        else:
            remedies = Remedies(roster, plan.root_sets_weights, plan.could_use_root)
        news = self.findings.update(
            report.round_,
            evidence,
            trusted=lambda node: roster is not None and roster[node].trusted,
            advice=lambda finding: remedies.for_node(
                finding, self.findings.trustable, self.findings.told_held, evidence.defence.new_sites
            ),
        )
        arisen = grouped(finding for finding in news if not finding.cleared)
        repliers = len({*evidence.fresh, *evidence.symptoms} - {ROOT})
        lines = [self._announce(group, known_nodes, self._advice(group, repliers, changes, way_back)) for group in arisen]
        if len(lines) > _MOST_LINES:
            lines[_MOST_LINES:] = [f"and {len(lines) - _MOST_LINES} more in RoundReport.findings: a common bug, or an attack"]

        if not report.skipped:
            self.rounds += 1
        if self.unproven and report.step:
            self.unproven = max(0.0, self.unproven - report.step)
        warning = "\n".join(lines) or None
        sizes_are_settled = plan.uncapped_sizes or plan.root_sets_weights or "roster" in self.told
        if remedies.roster is not None and not (news or report.skipped or sizes_are_settled):
            warning = self._size_warning(report, remedies.roster, evidence, remedies)
        minority_warning = None
        if report.spread is not None and "minority" not in self.told and not plan.root_sets_weights:
            minority_warning = self._minority_warning(report)
        if minority_warning:
            self.told.add("minority")

        standing = [self.findings.latest[node] for node in self.findings.open_nodes]
        cleared = [finding for finding in news if finding.cleared]
        findings = tuple(ranked(standing + cleared))
        return replace(report, findings=findings, roster_warning=warning, minority_warning=minority_warning, alarm=alarm)

    def _advice(self, group: Sequence[Finding], repliers: int, changes: ChangeWatch, way_back: WayBack | None) -> str:
        """Return the advice on like findings. It has a command only for a broken minority that was judged on a good model."""
        first = group[0]
        nodes = [finding.node for finding in group]
        onset = min(map(self.findings.onset, nodes))
        incident = self._incident(first.round_)
        if incident is not None:
            may_be_effect = onset > incident.good_round + 1 and not {*nodes} <= {*incident.suspects}
            if may_be_effect:
                return _AFTER_COLLAPSE.format(incident.good_round + 1)
            return first.advice
        if way_back is None or first.node == ROOT or first.kind == TRIGGER:  # the rounds before a naming hold the trigger
            return first.advice
        command = None
        if first.level == "broken" and 2 * len(nodes) <= repliers and not changes.may_have_spoilt(onset, nodes):
            command = way_back(onset - 1, nodes, False)
        if first.node in self.findings.told_held and command is None:  # a roster line must end the advice, to be copied
            return f"{_IF_AT_FAULT.format(onset)} {first.advice}"
        if command is None:
            return f"{first.advice} {_IF_AT_FAULT.format(onset)}"
        return f"{first.advice} {_TO_GO_BACK} {command}"

    def _announce(self, group: Sequence[Finding], roster: Roster | None, advice: str) -> str:
        """Give like findings their advice, and return the log's line about them."""
        self.findings.latest |= {finding.node: replace(finding, advice=advice) for finding in group}
        first, *others = (finding.node for finding in group)
        who = _label(first, roster)
        if others:
            who += f", like {listed([_label(node, roster) for node in others])},"
        return self.findings.latest[first].sentence(who)

    def _alarm(
        self,
        report: RoundReport,
        roster: Roster | None,
        evidence: Evidence,
        steps: Iterable[float],
        changes: ChangeWatch,
        way_back: WayBack | None,
    ) -> str | None:
        """Return an alarm if the model's step or statistics jumped, or if a huge update got through."""
        symptoms = evidence.symptoms
        seen = report.alarm if report.step else None
        passed = [node for node, symptom in symptoms.items() if symptom.kind == "huge" and report.survived.get(node, 0) > 0.5]
        collapse = evidence.collapse
        if collapse is not None:
            seen = f"the model's running statistic {printable(collapse.array)!r} grew {times(collapse.ratio)} times"
            passed = [node for node, symptom in symptoms.items() if symptom.kind in FAR_OUT]
        elif passed and report.step and not seen:
            seen = f"an update of {times(max(symptoms[node].ratio for node in passed))} times the usual norm entered the model"
        if seen is None:
            return report.alarm
        incident = Incident.traced(report.round_, good_by_steps(report, steps), changes, far_out=passed)
        return self.alarm(seen, incident, roster, way_back)

    def alarm(self, seen: str, incident: Incident, roster: Roster | None, way_back: WayBack | None) -> str:
        """Add the suspects and the way back to what was ``seen``. They are an earlier incident's, if this one continues it."""
        earlier = self._incident(incident.latest_round)
        if earlier is not None and earlier.includes(incident):
            incident = earlier._replace(latest_round=incident.latest_round)
        self.collapse = incident
        alarm = f"{seen}. {incident.in_words(lambda nodes: _with_shares(nodes, {}, roster))}"
        command = way_back(incident.good_round, incident.suspects, True) if way_back else None
        if command is None:
            return alarm
        return f"{alarm}. {_TO_GO_BACK} {command}"

    def _incident(self, round_: int) -> Incident | None:
        """Return the incident that a round belongs to, if any."""
        if self.collapse is not None and self.collapse.lasts(round_):
            return self.collapse
        return None

    def prolong_collapse(self, round_: int) -> None:
        """Note that the model has not recovered by a round."""
        if self.collapse is not None:
            self.collapse = self.collapse._replace(latest_round=round_)

    def rounds_before_findings(self) -> list[int]:
        """Return the rounds before the open findings, the gravest first, then before new symptoms and cleared findings."""
        findings = ranked(self.findings.latest.values())
        standing = [self.findings.onset(finding.node) for finding in findings if not finding.cleared]
        rising = [streak[0][0] for node, streak in self.findings.streaks.items() if node not in self.findings.open_nodes]
        cleared = [self.findings.onset(finding.node) for finding in findings if finding.cleared]
        return [onset - 1 for onset in dict.fromkeys([*standing, *sorted(rising), *cleared])]

    def summary(self, roster: Roster | None) -> list[str]:
        """Return the lines of the table of findings at the end of a run."""
        return table(self.findings.latest.values(), lambda node: _label(node, roster))

    def _size_warning(self, report: RoundReport, roster: Roster, evidence: Evidence, remedies: Remedies) -> str | None:
        """Return advice if large nodes lack weight. It would hand them the model, so none of them may be in any doubt."""
        nodes = [*report.kept, *report.trimmed]
        if self.rounds < _SIZE_ROUNDS or self.unproven or not nodes:
            return None
        sizes = {node: roster[node].examples or report.examples.get(node) or 1 for node in nodes}
        data = _shares(sizes)
        weights = _shares(evidence.defence.sizes or report.weights or dict.fromkeys(nodes, 1))
        capped = [node for node in nodes if weights.get(node, 0) < 0.9 * data[node] and roster[node].examples is None]
        share = sum(data.get(node, 0) for node in capped)
        weight = sum(weights.get(node, 0) for node in capped)
        clipped = any(2 * weights.get(node, 0) < data[node] and report.survived.get(node, 1) < 0.5 for node in capped)
        if share - weight < _MISPLACED and not clipped:
            return None
        if self.findings.open_nodes - nodes or not all(self._looks_sound(node, report, evidence) for node in capped):
            return None  # a doubtful node outside the sample may be large, too
        proven = self.unproven is not None
        if proven:
            self.told.add("roster")
        else:
            self.unproven = _PROOF * max(report.norms.get(node, 0.0) for node in capped)
        return (
            f"these nodes report {share:.0%} of the round's data, but get {weight:.0%} of "
            f"its weight, because a node can report any size: {_with_shares(capped, data, roster)}. "
            + remedies.for_sizes(sum(sizes[node] for node in capped), proven=proven)
        )

    def _looks_sound(self, node: int, report: RoundReport, evidence: Evidence) -> bool:
        """Whether a large node has never had a finding, and its update has no symptom, is not short, and agrees."""
        usual_norm = statistics.median(report.norms.values() or [0])
        usual_agreement = statistics.median(evidence.defence.agreement.values() or [0])
        moves = 2 * report.norms.get(node, 0) >= usual_norm
        agrees = 2 * evidence.defence.agreement.get(node, 1) >= usual_agreement
        return moves and agrees and not self.findings.doubts(node) and node not in self.findings.latest

    def _minority_warning(self, report: RoundReport) -> str | None:
        """Return a warning of false positives if filters drop nodes in most rounds, but no node more often than by chance."""
        self.drops = [*self.drops, (frozenset(report.kept), frozenset(report.trimmed))][-_ROUNDS:]
        count = sum(bool(out) for _, out in self.drops)
        if len(self.drops) < _ROUNDS or count < _WITH_DROPS:
            return None
        outliers, is_conclusive = weigh_drops(self.drops)
        if outliers or not is_conclusive:
            return None
        return (
            f"the filters dropped nodes in {count} of the last {_ROUNDS} rounds, and no node more often than chance would have "
            f"it: they seem to trim honest minorities. {USE_DEFAULTS}"
        )


def unlisted_warning(roster: Roster, connected: Collection[int], *, believed: bool) -> str | None:
    """Return a warning about mismatches between the roster (the declared nodes) and the ``connected`` nodes; else None.

    It names entries that match no node. It also names nodes without a declared number of examples, unless ``believed`` says
    that the nodes' own reports of that number are used.
    """
    unmatched = [_entry(key, roster) for key in roster.sites.keys() - map(roster.key, connected)]
    unsized = []
    if roster.smallest and not believed:
        unsized = [node for node in connected if roster[node].examples is None]
    parts = []
    if unmatched:
        parts = [f"these roster entries are offline, or match no node or several: {listed(sorted(unmatched))}"]
    if unsized:
        who = _with_shares(unsized, {}, roster)
        parts.append(f"nodes without a size in the roster weigh as its smallest, {roster.smallest} examples: {who}")
    return "; ".join(parts) or None


def uncovered_warning(weights: Mapping[int, float], roster: Roster, budget: float) -> str | None:
    """Return a warning if an untrusted node alone has more weight than the tolerated Byzantine share ``budget``; else None."""
    shares = _shares(weights)
    heavy = [node for node, share in shares.items() if share > budget + 1e-9 and not roster[node].trusted]
    if not heavy:
        return None
    return (
        f"the guarantee covers Byzantine nodes with up to {budget:.0%} of the weight, and each of these holds more: "
        f"{_with_shares(heavy, shares, roster)}. Such a node can steer the model, by an attack or by a bug "
        "(docs/guide/defence.md#roster)"
    )


def _shares(sizes: Mapping[int, float]) -> dict[int, float]:
    total = sum(sizes.values())
    return {node: size / total for node, size in sizes.items() if size}


def _label(node: int, roster: Roster | None) -> str:
    """Return a node's name or key in the roster, with its id."""
    if node == ROOT:
        return node_label(node, None)
    if roster is None:
        return str(node)
    name = printable(str(roster[node].name or roster.key(node)))
    if name == str(node):
        return name
    return f"{name} [{node}]"


def _entry(key: int | str, roster: Roster) -> str:
    """Return the name of a roster's entry, with its key."""
    name = roster.sites[key].name
    return printable(f"{name} [{key}]" if name else str(key))


def _with_shares(nodes: Collection[int], shares: Mapping[int, float], roster: Roster | None) -> str:
    labels = []
    for node in sorted(nodes, key=lambda node: (-shares.get(node, 0), node)):
        label = _label(node, roster)
        if node in shares:
            label += f" ({shares[node]:.0%})"
        labels.append(label)
    return listed(labels)


_MANY = 10
"""If this many or more sampled nodes all fail in the same way, report a setup error, even if most nodes were not sampled."""

_VARYING = re.compile(r"[-+]?[\w.,-]*\d[\w.,-]*")
"""Matches words with a digit (addresses, ids, numbers), which are ignored when the errors of nodes are compared."""

_IF_ZEROS = "non-zeros+"
"""Text that a codec's name gains if an update contains zeros. It is removed before comparing the nodes' error messages."""


def common_fault(rejected: Sequence[Rejection], asked: Collection[int], connected: int) -> str | None:
    """Return a one-line diagnosis with advice if all sampled nodes failed in the same way, else None.

    The rejections must have the same reason and text, apart from numbers. Unavailable nodes or messages do not count.

    This can stop a run, so a Byzantine minority must not trigger it. The sample must have at least two nodes, and either ten or
    a majority of the ``connected`` ones. The caller stops checking after the first accepted reply.
    """
    if len(asked) < 2 or (2 * len(asked) <= connected and len(asked) < _MANY):
        return None
    of_asked = [rejection for rejection in rejected if rejection.node_id in asked]
    if {rejection.node_id for rejection in of_asked} != set(asked) or not all(map(_tells_of_the_app, of_asked)):
        return None
    first = of_asked[0]
    if any(rejection.reason != first.reason or _words(rejection) != _words(first) for rejection in of_asked):
        return None
    return f"all {len(asked)} nodes of the round failed alike ({first.reason}): {first.detail}. {_advice(first)}"


def _tells_of_the_app(rejection: Rejection) -> bool:
    if rejection.reason is Reason.ERROR_REPLY:
        return rejection.code is not None and rejection.code not in UNAVAILABLE
    return rejection.reason not in (Reason.NOT_ASKED, Reason.DUPLICATE)  # these say who sent a reply, or how often


def _words(rejection: Rejection) -> str:
    return _VARYING.sub("#", rejection.detail.replace(_IF_ZEROS, ""))


_LIST_THE_MOD = "List CompressionMod or configured_mod in ClientApp(mods=[...])"
_SAME_COMPRESSOR = "Give clients and server the same compressor: configured_mod and Settings read both from one table"
_ADVICE = {
    Reason.ARRAYS: f"{_LIST_THE_MOD}, with the server's granularity and uncompressed",
    Reason.ERROR_REPLY: "The text is the clients' own; their log has where it was raised",
    Reason.METRICS: "Change what the training function reports",
    Reason.NORM: "Set CompressionMod(report_norm=...) to the server's norm_order",
    Reason.RECORDS: "Reply with one ArrayRecord, or with the model under the strategy's arrayrecord_key",
    Reason.SIZE: "Send less beside the model, or set robustcomp.policy.models_per_reply higher",
    Reason.UNREADABLE: "Reply with records of Flower's own types",
}


def _advice(rejection: Rejection) -> str:
    if rejection.reason is Reason.WIRE:
        if "got 'numpy.ndarray'" in rejection.detail:
            return _LIST_THE_MOD
        if "upgrade the" in rejection.detail:
            return "Install the same release of flwr_robustcomp on all machines"
        return _SAME_COMPRESSOR
    return _ADVICE[rejection.reason]
