"""Per-node counts of excluded updates. Only the server's findings judge a node."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from flwr_robustcomp.defence.log import node_label
from flwr_robustcomp.observers.records.findings import findings_in
from flwr_robustcomp.observers.records.record import RoundRecord, node_names
from flwr_robustcomp.strategies.report import STRANGERS

__all__ = ["WINDOW", "Account", "accounts_of"]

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
