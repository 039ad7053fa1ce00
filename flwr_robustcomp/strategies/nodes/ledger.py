"""Per-node counts of rejected replies, and the quarantine of repeat offenders."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Annotated

from flwr.app import MetricRecord
from pydantic import ConfigDict, Field, with_config

from flwr_robustcomp.defence.measurements import node_label
from flwr_robustcomp.defence.verdicts import NO_GARBAGE, Reason, Rejection
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.report import STRANGERS
from flwr_robustcomp.wire.flower import LOG

LEDGER_RECORD = "robustcomp.ledger"
"""Name of the checkpoint's ConfigRecord with the nodes' rejection counts, their quarantine and the findings."""

_MOST_DOUBLINGS = 4
_MOST_LISTED = 16


Count = Annotated[int, Field(ge=0, lt=2**64)]
"""A count or a node id, as a checkpoint may hold it."""


@with_config(ConfigDict(extra="forbid"))
@dataclass
class Standing:
    """One node's rejection counts and quarantine state."""

    rejections: Counter[Reason] = field(default_factory=Counter)
    in_a_row: Count = 0  # malformed replies since the last accepted reply or quarantine
    quarantines: Count = 0  # since the last accepted reply
    out_until: Count = 0  # the last round of its quarantine

    def __post_init__(self) -> None:
        if min(self.rejections.values(), default=0) < 0:
            raise ValueError("a count of rejections is negative")


class Ledger:
    """Counts a run's rejections by node, and quarantines repeat offenders. All unsampled senders share one entry.

    Attributes
    ----------
    standings : dict of int to Standing
        By node id; nodes that were never rejected have none.
    names : dict of int to str
        The names that the user gave the nodes, by id, for the log.

    Examples
    --------
    >>> from flwr_robustcomp import Policy
    >>> from flwr_robustcomp.strategies import Ledger, Reason, Rejection
    >>> ledger = Ledger(Policy())
    >>> ledger.enter(1, asked=[7, 8], accepted=[8], rejected=[Rejection(7, Reason.WIRE, "wrong length")])
    >>> ledger.total()
    'node 7: 1 wire'
    """

    def __init__(self, policy: Policy) -> None:
        self.policy = policy
        self.standings: dict[int, Standing] = {}
        self.names: dict[int, str] = {}

    def enter(self, server_round: int, asked: Collection[int], accepted: Iterable[int], rejected: Sequence[Rejection]) -> None:
        """Count a round's rejections. Consecutive malformed replies quarantine a node; an accepted reply ends its streak."""
        for node in accepted:
            standing = self.standings.get(node)
            if standing is not None:
                standing.in_a_row = standing.quarantines = standing.out_until = 0
        for rejection in rejected:
            if rejection.node_id in asked:
                node = rejection.node_id
            else:
                node = STRANGERS
            self.standings.setdefault(node, Standing()).rejections[rejection.reason] += 1
        after = self.policy.quarantine_after
        malformed = {rejection.node_id for rejection in rejected if rejection.reason not in NO_GARBAGE}
        for node in malformed.intersection(asked):
            standing = self.standings[node]
            standing.in_a_row += 1
            if after is not None and standing.in_a_row >= after:
                rounds = self.policy.quarantine_rounds << min(standing.quarantines, _MOST_DOUBLINGS)
                standing.in_a_row = 0
                standing.out_until = server_round + rounds
                standing.quarantines += 1
                name = node_label(node, self.names)
                LOG.warning("\t> node %s is left out of the next %d rounds: %d rejections in a row", name, rounds, after)

    def available(self, server_round: int, nodes: Iterable[int], needed: int) -> list[int]:
        """Return the nodes outside quarantine, in order; all nodes if fewer than ``needed`` would remain."""
        connected = list(nodes)
        out = {node for node, standing in self.standings.items() if standing.out_until >= server_round}
        admitted = [node for node in connected if node not in out]
        # A checkpoint may be of a policy with quarantine.
        if len(admitted) < needed or self.policy.quarantine_after is None:
            return connected
        return admitted

    def garbage_senders(self, nodes: Iterable[int]) -> int:
        """Count the given nodes whose rejections are mostly for malformed replies, rather than for errors."""
        sent = (self.standings[node].rejections for node in nodes if node in self.standings)
        return sum(2 * sum(reasons[reason] for reason in NO_GARBAGE) < reasons.total() for reasons in sent)

    def metrics(self) -> MetricRecord:
        """Return the run's rejection counts as metrics: a list of node ids, and a parallel list of counts for each reason."""
        record = MetricRecord()
        nodes = sorted(self.standings)
        if nodes:
            record["robustcomp.rejections.nodes"] = nodes
            for reason in Reason:
                counts = [self.standings[node].rejections[reason] for node in nodes]
                if any(counts):
                    record[f"robustcomp.rejections.{reason}"] = counts
        return record

    def total(self) -> str:
        """Return the run's rejection counts by node and reason as one line of text, the most often rejected nodes first."""
        ranked = sorted(self.standings.items(), key=lambda item: (-item[1].rejections.total(), item[0]))
        entries = []
        for node, standing in ranked[:_MOST_LISTED]:
            if node == STRANGERS:
                who = "strangers"
            else:
                who = f"node {node_label(node, self.names)}"
            counts = ", ".join(f"{count} {reason}" for reason, count in sorted(standing.rejections.items()))
            entries.append(f"{who}: {counts}")
        if len(ranked) > _MOST_LISTED:
            entries.append(f"and {len(ranked) - _MOST_LISTED} more")
        return "; ".join(entries)
