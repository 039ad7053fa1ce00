"""Counts by node, and short answers to an operator's questions about a run."""

from __future__ import annotations

import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from rich import filesize

from flwr_robustcomp.defence.measurements import node_label
from flwr_robustcomp.observers.records.record import RoundRecord, node_names
from flwr_robustcomp.observers.records.round_record import findings_in, is_saving, volume
from flwr_robustcomp.observers.watch.watched import WatchedRun
from flwr_robustcomp.strategies.report import STRANGERS

WINDOW = 50
"""Statistics on a node's excluded updates cover this many recent rounds, so that a repaired node leaves the table."""


@dataclass
class Account:
    """Counts of one node's kept and excluded updates over the last `WINDOW` rounds.

    Attributes
    ----------
    name : str
        The node's configured name, or else its number.
    kept, late, trimmed : int
        The numbers of rounds in which its update was kept, late, or dropped by a filter.
    rejected : Counter of str
        Its replies that failed validation, by reason.
    excess : list of float
        The norm of each trimmed update divided by the norm threshold, in the rounds that had a threshold.
    byzantine : bool
        Whether it is known to be Byzantine, as in a simulation.
    node : int
        Its id, or its partition in a simulation.
    finding : str
        The status of its open `Finding`, if it has one.
    """

    name: str
    kept: int = 0
    late: int = 0
    trimmed: int = 0
    rejected: Counter[str] = field(default_factory=Counter)
    excess: list[float] = field(default_factory=list)
    byzantine: bool = False
    node: int = STRANGERS
    finding: str = ""

    @property
    def left_out(self) -> int:
        """The number of the node's recent updates that were dropped by a filter, rejected by validation, or late."""
        return self.trimmed + self.rejected.total() + self.late

    @property
    def ratio(self) -> float | None:
        """The median of norm / norm threshold over the node's updates that a filter dropped; None if there are none."""
        return statistics.median(self.excess) if self.excess else None

    @property
    def reasons(self) -> str:
        """The reasons for which its replies were rejected, the most frequent first."""
        return ", ".join(reason for reason, _ in self.rejected.most_common())


def accounts_of(records: Sequence[RoundRecord], partitions: int = 0, byzantine: Collection[int] = ()) -> list[Account]:
    """Return statistics for each node with an excluded update in the last `WINDOW` rounds, those with a finding first.

    ``records`` are one run's, in order. ``partitions`` is a simulation's node count: if a record does not list the kept nodes,
    all that it does not exclude count as kept. ``byzantine`` holds the known attackers.

    Examples
    --------
    >>> rounds = [{"round": t, "trimmed": [3], "excess": {"3": 20.0}} for t in (1, 2)]
    >>> (account,) = accounts_of(rounds, partitions=10)
    >>> account.name, account.trimmed, account.ratio
    ('3', 2, 20.0)
    """
    names = node_names(records)

    def called(node: int) -> str:
        return "unknown senders" if node == STRANGERS and not partitions and node not in names else node_label(node, names)

    by_node: dict[int, Account] = {}
    for record in [record for record in records if record["round"] > 0][-WINDOW:]:
        trimmed, rejected, late = record.get("trimmed", []), record.get("rejected", {}), record.get("late", [])
        out = {*trimmed, *map(int, rejected), *late, *record.get("abstained_nodes", ())}
        kept = frozenset(record.get("kept_nodes") or set(range(partitions)) - out)
        for node in {*kept, *out}:
            by_node.setdefault(node, Account(called(node), byzantine=node in byzantine, node=node)).kept += node in kept
        for node in trimmed:
            by_node[node].trimmed += 1
        for node, reason in rejected.items():
            by_node[int(node)].rejected[reason] += 1
        for node in late:
            by_node[node].late += 1
        for node, ratio in record.get("excess", {}).items():
            if ratio is not None and int(node) in out:
                by_node[int(node)].excess.append(ratio)
    for finding in findings_in(records):
        if finding.node in by_node and not finding.cleared:
            by_node[finding.node].finding = finding.status
    accounts = [account for account in by_node.values() if account.left_out]
    return sorted(accounts, key=lambda entry: (not entry.finding, -entry.left_out, len(entry.name), entry.name))


_MOST_NODES = 1_000_000
"""Above this many simulated nodes, the view does not label the Byzantine ones: working them out takes memory per node."""

_MOST_NAMES = 3
"""The most nodes that one status line of `robustcomp watch` names; its table of nodes lists the rest."""


@dataclass(frozen=True)
class Answer:
    """One status line of `robustcomp watch`: a question and its answer (``text``). ``calls`` is true if it needs attention."""

    question: str
    text: str
    calls: bool = False


@dataclass(frozen=True)
class View:
    """The state of one run as the live page and the terminal display it.

    ``accounts`` covers the nodes with recently excluded updates, those with a finding first. ``warnings`` holds the strategy's
    warnings, the newest first.
    """

    run: WatchedRun
    records: Sequence[RoundRecord]
    accounts: Sequence[Account]
    answers: Sequence[Answer]
    warnings: Sequence[str]


def view_of(run: WatchedRun) -> View:
    """Summarise a run's records so far for display."""
    records, scenario = run.records, run.scenario
    partitions, attackers = 0, frozenset[int]()
    if scenario is not None and scenario.nodes <= _MOST_NODES:
        partitions = 0 if scenario.sampled else scenario.nodes
        attackers = scenario.byzantine_partitions
    accounts = accounts_of(records, partitions, attackers)
    answers = [
        _broken(records),
        _honest(accounts, records, attackers),
        _saved(records),
        _late(records),
        _duration(records),
        _rejected(accounts),
        Answer(
            "Which round is best?",
            " ".join(mark.sentence for mark in run.milestones) or f"No round has reported {run.metric} yet.",
        ),
    ]
    return View(run, records, accounts, answers, _warnings(records))


def _broken(records: Sequence[RoundRecord]) -> Answer:
    names, findings = node_names(records), [finding for finding in findings_in(records) if not finding.cleared]
    named = [f"{node_label(finding.node, names)} ({finding.status})" for finding in findings[:_MOST_NAMES]]
    return Answer("Who looks broken or unusual?", _listed(named, len(findings)) or "Nobody.", bool(findings))


def _rejected(accounts: Sequence[Account]) -> Answer:
    senders = [account for account in accounts if account.rejected]
    named = [f"{account.name} ({account.reasons})" for account in senders[:_MOST_NAMES]]
    return Answer("Whose replies are rejected?", _listed(named, len(senders)) or "Nobody's.", bool(senders))


def _honest(accounts: Sequence[Account], records: Sequence[RoundRecord], attackers: Collection[int]) -> Answer:
    question = "Am I trimming honest nodes?"
    trimmed = [account for account in accounts if account.trimmed]
    if not trimmed:
        return Answer(question, "No: nobody was trimmed.")
    if attackers:  # known in a simulation
        honest = sum(account.trimmed for account in trimmed if not account.byzantine)
        share = honest / sum(account.trimmed for account in trimmed)
        return Answer(question, f"{share:.0%} of the updates that were trimmed came from honest nodes.", share > 0.5)
    if any(record.get("minority_warning") for record in records):
        return Answer(question, "Probably: the strategy warned of it, see below.", calls=True)
    with_finding = sum(bool(account.finding) for account in trimmed)
    return Answer(question, f"Of {len(trimmed)} trimmed, {with_finding} with a finding.")


def _saved(records: Sequence[RoundRecord]) -> Answer:
    question = "How much traffic is saved?"
    sent = volume(records)
    if not sent.total or sent.dense is None:
        return Answer(question, f"Unknown; the replies had {filesize.decimal(sent.up)}.")
    ways = f"{filesize.decimal(sent.up)} up, {filesize.decimal(sent.down or 0)} down"
    if not is_saving(sent.dense / sent.total):
        return Answer(question, f"No traffic is saved ({ways}).")
    saved = filesize.decimal(sent.dense - sent.total)
    return Answer(question, f"{saved}: {sent.dense / sent.total:.3g} times less than dense ({ways}).")


def _late(records: Sequence[RoundRecord]) -> Answer:
    counts: dict[int, int] = defaultdict(int)
    recent = [record for record in records if record["round"] > 0][-WINDOW:]
    for record in recent:
        for node in {*record.get("late", ()), *map(int, record.get("staleness", ()))}:
            counts[node] += 1
    replaced = Counter(int(node) for record in recent for node in record.get("staleness", ()))
    stood_in = {node: f"; an earlier update stood in for it in {count}" for node, count in replaced.items()}
    worst = sorted(counts, key=lambda node: (-counts[node], node))
    names = node_names(records)
    named = [
        f"{node_label(node, names)} (in {counts[node]} of {len(recent)} rounds{stood_in.get(node, '')})"
        for node in worst[:_MOST_NAMES]
    ]
    return Answer("Who is late?", _listed(named, len(worst)) or "Nobody.", bool(worst))


def _duration(records: Sequence[RoundRecord]) -> Answer:
    question = "How long does a round take, and why?"
    since = max((record["round"] for record in records if record.get("rolled_back")), default=0)  # nodes may be left out
    recent = [record for record in records if record.get("seconds") and record["round"] >= since][-WINDOW:]
    if not any(record["round"] for record in records):
        return Answer(question, "No round has ended yet.")
    if not recent:
        return Answer(question, "The record of a simulation does not say: it is the same on every machine.")
    nodes: dict[str, list[float]] = defaultdict(list)
    for record in recent:
        for node, seconds in record.get("arrived", {}).items():
            nodes[node].append(seconds)
        for node in record.get("late", ()):  # slower than any that was waited for
            nodes[str(node)].append(math.inf)
    # Use the median round: its parts add up to its total, which the medians of the parts would not.
    typical = sorted((record["seconds"] for record in recent), key=lambda seconds: sum(seconds.values()))[len(recent) // 2]
    parts = ", ".join(f"{name} {_seconds(typical[name])}" for name in sorted(typical, key=typical.__getitem__, reverse=True))
    slowest = max(nodes, key=lambda node: statistics.median(nodes[node]), default=None)
    names = node_names(records)
    why = "" if slowest is None else f" The slowest node is {node_label(int(slowest), names)}: {_slowness(nodes[slowest])}."
    return Answer(question, f"{_seconds(sum(typical.values()))}: {parts}.{why}")


def _slowness(seconds: Sequence[float]) -> str:
    middle = statistics.median(seconds)
    return _seconds(middle) if math.isfinite(middle) else f"late in {seconds.count(math.inf)} of {len(seconds)} rounds"


def _warnings(records: Sequence[RoundRecord]) -> list[str]:
    warnings = []
    for record in reversed(records):
        for kind in ("alarm", "skipped", "minority_warning", "roster_warning"):
            tabled = kind == "roster_warning" and "node_findings" in record
            if (text := record.get(kind)) and not tabled:
                prefix = {"alarm": "ALARM: ", "skipped": "the model was left as it is: "}.get(kind, "")
                warnings.append(f"round {record['round']}: {prefix}{text}")
    return warnings[:8]


def _listed(named: Sequence[str], count: int) -> str:
    """Join node names with commas. If the total, ``count``, is larger than their number, append ", and N more"."""
    more = f", and {count - len(named)} more" if count > len(named) else ""
    return ", ".join(named) + more


def _seconds(value: float) -> str:
    return f"{value * 1000:.0f} ms" if value < 1 else f"{value:.1f} s" if value < 120 else f"{value / 60:.1f} min"
