"""Per-node statistics of excluded updates, with a heuristic verdict on each node."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Literal

from flwr_robustcomp.observers.records.findings import findings_in
from flwr_robustcomp.observers.records.record import RoundRecord, node_names
from flwr_robustcomp.strategies.monitoring.drops import Drops, standing_out
from flwr_robustcomp.strategies.report import NO_GARBAGE, STRANGERS, node_label

__all__ = ["WINDOW", "Account", "Verdict", "accounts_of"]

WINDOW = 50
"""Statistics on a node's excluded updates cover this many recent rounds, so that a repaired node stops being suspicious."""

FAR = 3.0
"""A node is suspicious if the median norm of its dropped updates is at least this multiple of the norm threshold.

Honest nodes seldom reach it.
"""

Verdict = Literal["suspicious", "unclear", "probably honest", "failing", "late"]
"""The assessments of a node, from most to least serious."""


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
    persistent : bool
        Whether it was trimmed more often than chance explains.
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
    persistent: bool = False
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
    def garbage(self) -> int:
        """The number of the node's replies that were rejected for a fault that no honest client produces."""
        return sum(count for reason, count in self.rejected.items() if reason not in NO_GARBAGE)

    @property
    def verdict(self) -> Verdict:
        """A heuristic assessment of the node, such as "suspicious" or "probably honest". It is no proof."""
        if self.garbage or (self.trimmed and (self.ratio or 0) >= FAR):
            return "suspicious"
        if self.persistent or (self.trimmed and self.finding):
            return "unclear"
        if self.trimmed:
            return "probably honest"
        return "failing" if self.rejected else "late"

    @property
    def reason(self) -> str:
        """The evidence for the node's assessment (`verdict`), as text for the operator."""
        parts = []
        if self.garbage:
            parts.append("sent what no honest client sends")
        if self.ratio is not None:
            near = "its norm is" if self.ratio >= 1 else "trimmed for its direction; its norm is"
            parts.append(f"{near} {self.ratio:.3g} times the threshold")
        elif self.trimmed:
            parts.append("trimmed by the filters")
        if self.finding:
            parts.append(f"looks {self.finding}")
        elif self.verdict == "unclear":
            parts.append("trimmed again and again: Byzantine, or an outlier in non-IID data")
        if self.rejected.total() > self.garbage:
            parts.append("its app or its connection fails")
        if self.late:
            parts.append(f"late in {self.late} {'round' if self.late == 1 else 'rounds'}")
        return "; ".join(parts)


def accounts_of(records: Sequence[RoundRecord], partitions: int = 0, byzantine: Collection[int] = ()) -> list[Account]:
    """Return statistics for each node with an excluded update in the last `WINDOW` rounds, the most suspicious first.

    ``records`` are one run's, in order. ``partitions`` is a simulation's node count: if a record does not list the kept nodes,
    all that it does not exclude count as kept. ``byzantine`` holds the known attackers.

    Examples
    --------
    >>> rounds = [{"round": t, "trimmed": [3], "excess": {"3": 20.0}} for t in (1, 2)]
    >>> (one,) = accounts_of(rounds, partitions=10)
    >>> one.name, one.verdict, one.reason
    ('3', 'suspicious', 'its norm is 20 times the threshold')
    """
    names = node_names(records)

    def called(node: int) -> str:
        return "unknown senders" if node == STRANGERS and not partitions and node not in names else node_label(node, names)

    by_node: dict[int, Account] = {}
    drops: list[Drops] = []
    for record in [record for record in records if record["round"] > 0][-WINDOW:]:
        trimmed, rejected, late = record.get("trimmed", []), record.get("rejected", {}), record.get("late", [])
        out = {*trimmed, *map(int, rejected), *late, *record.get("abstained_nodes", ())}
        kept = frozenset(record.get("kept_nodes") or set(range(partitions)) - out)
        drops.append((kept, frozenset(trimmed)))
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
    for node in standing_out(drops):
        by_node[node].persistent = True
    for finding in findings_in(records):
        if finding.node in by_node and not finding.cleared:
            by_node[finding.node].finding = finding.status
    order = Verdict.__args__  # type: ignore[attr-defined]  # typing's own
    accounts = [account for account in by_node.values() if account.left_out]
    return sorted(accounts, key=lambda entry: (order.index(entry.verdict), -entry.left_out, len(entry.name), entry.name))
