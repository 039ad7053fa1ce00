"""Node by node: what became of its updates, and what that says of it."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Literal

from flwr_robustcomp.records.record import RoundRecord, node_names
from flwr_robustcomp.strategies.nodes.diagnostics import Drops, standing_out
from flwr_robustcomp.strategies.report import NO_GARBAGE, STRANGERS, node_label

__all__ = ["WINDOW", "Account", "Verdict", "accounts_of"]

WINDOW = 50
"""The last rounds, of which accounts are made: a node that was mended is not suspicious for ever."""

FAR = 3.0
"""Times the threshold: the norms of honest updates differ, and seldom by so much."""

Verdict = Literal["suspicious", "unclear", "probably honest", "failing", "late"]
"""What an account says, the worst first."""


@dataclass
class Account:
    """What became of one node's updates in the last rounds.

    Attributes
    ----------
    name : str
        Its name in the roster, or else ``node``.
    kept, late : int
        Rounds.
    trimmed : int
        Rounds in which a filter dropped its update.
    rejected : Counter of str
        Replies that failed screening, by reason.
    excess : list of float
        The norms of its trimmed updates over the threshold, where norms were compared.
    persistent : bool
        Whether it was trimmed more often than chance would have it.
    byzantine : bool
        Whether it is known to lie, as in a simulation.
    node : int
        Its id, or its partition in a simulation.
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

    @property
    def left_out(self) -> int:
        """Rounds and replies that did not count."""
        return self.trimmed + self.rejected.total() + self.late

    @property
    def ratio(self) -> float | None:
        """The median of ``excess``."""
        return statistics.median(self.excess) if self.excess else None

    @property
    def garbage(self) -> int:
        """Replies that no honest client sends."""
        return sum(count for reason, count in self.rejected.items() if reason not in NO_GARBAGE)

    @property
    def verdict(self) -> Verdict:
        """What the account says of the node; a judgement, and no proof."""
        if self.garbage or (self.trimmed and (self.ratio or 0) >= FAR):
            return "suspicious"
        if self.persistent:
            return "unclear"
        if self.trimmed:
            return "probably honest"
        return "failing" if self.rejected else "late"

    @property
    def reason(self) -> str:
        """Why, in words."""
        parts = []
        if self.garbage:
            parts.append("sent what no honest client sends")
        if self.ratio is not None:
            near = "its norm is" if self.ratio >= 1 else "trimmed for its direction; its norm is"
            parts.append(f"{near} {self.ratio:.3g} times the threshold")
        elif self.trimmed:
            parts.append("trimmed by the filters")
        if self.verdict == "unclear":
            parts.append("trimmed again and again: Byzantine, or an outlier in non-IID data")
        if self.rejected.total() > self.garbage:
            parts.append("its app or its connection fails")
        if self.late:
            parts.append(f"late in {self.late} {'round' if self.late == 1 else 'rounds'}")
        return "; ".join(parts)


def accounts_of(records: Sequence[RoundRecord], partitions: int = 0, byzantine: Collection[int] = ()) -> list[Account]:
    """Return the accounts of the nodes whose updates did not all count, the most suspicious first.

    Parameters
    ----------
    records : sequence of RoundRecord
        Of one run, in order; the last `WINDOW` of them count.
    partitions : int
        How many nodes take part in each round, numbered from 0; 0 where the records say who was kept.
    byzantine : collection of int
        Those that are known to lie.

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

    found: dict[int, Account] = {}
    drops: list[Drops] = []
    for record in [one for one in records if one["round"] > 0][-WINDOW:]:
        trimmed, rejected, late = record.get("trimmed", []), record.get("rejected", {}), record.get("late", [])
        out = {*trimmed, *map(int, rejected), *late, *record.get("abstained_nodes", ())}
        kept = frozenset(record.get("kept_nodes") or set(range(partitions)) - out)
        drops.append((kept, frozenset(trimmed)))
        for node in {*kept, *out}:
            found.setdefault(node, Account(called(node), byzantine=node in byzantine, node=node)).kept += node in kept
        for node in trimmed:
            found[node].trimmed += 1
        for node, reason in rejected.items():
            found[int(node)].rejected[reason] += 1
        for node in late:
            found[node].late += 1
        for node, ratio in record.get("excess", {}).items():
            if ratio is not None:
                found[int(node)].excess.append(ratio)
    for node in standing_out(drops):
        found[node].persistent = True
    order = Verdict.__args__  # type: ignore[attr-defined]  # typing's own
    accounts = [account for account in found.values() if account.left_out]
    return sorted(accounts, key=lambda one: (order.index(one.verdict), -one.left_out, len(one.name), one.name))
