"""What each site has given to a recorded run, and what it has cost."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from flwr_robustcomp.defence.verdicts import Reason
from flwr_robustcomp.observers.records.record import RoundRecord, node_names
from flwr_robustcomp.observers.records.state import RunState
from flwr_robustcomp.wire.privacy import REPLACE_ONE, Spent


@dataclass
class SiteAccount:
    """One site in the training rounds that count. A figure is None if the record does not have it.

    Attributes
    ----------
    node, name
        Its latest id, and its name in the roster or its partition; empty without either.
    sampled, answered, dropped : int
        The rounds in which it was asked, in which its reply came in time and was no error, and in which that reply was then
        trimmed or rejected.
    reasons : Counter of str
        Why its update did not count: the stage that dropped it, the reason for a rejection, or "late".
    share : float or None
        Its mean share of the step over the rounds that moved the model. The sites' shares add up to 1.
    bytes_up, bytes_down : int or None
        The bytes of Array data that it has sent, and received.
    privacy : Spent or None
        The most that it has spent, also in abandoned rounds.
    """

    node: int = 0
    name: str = ""
    sampled: int = 0
    answered: int = 0
    dropped: int = 0
    reasons: Counter[str] = field(default_factory=Counter)
    share: float | None = None
    bytes_up: int | None = None
    bytes_down: int | None = None
    privacy: Spent | None = None


def site_accounts(run: RunState) -> list[SiteAccount]:
    """Return the account of each site of a `Recorder`'s run, by name. A site of abandoned rounds only is listed with zeros."""
    rounds = [record for record in run.records if "kept_nodes" in record]
    every_record = [*(record for branch in run.abandoned for record in branch), *run.records]
    sites: dict[int, SiteAccount] = defaultdict(SiteAccount)
    for record in every_record:
        for node in _sampled(record):
            sites.setdefault(node, SiteAccount())
        _note_privacy(sites, record)
    for record in rounds:
        _count_round(sites, record)
    if all("node_bytes" in record for record in rounds):  # earlier formats lack them, and have the weights before clipping
        _add_bytes(sites, rounds)
        _add_shares(sites, [record for record in rounds if record.get("skipped") is None])
    names = node_names(every_record)
    for node, site in sites.items():
        site.node, site.name = node, names.get(node, "")
    return sorted(sites.values(), key=lambda site: (not site.name, _natural(site.name), site.node))


def _ids(record: RoundRecord, *fields: str) -> set[int]:
    return {int(node) for name in fields for node in record.get(name) or ()}


def _sampled(record: RoundRecord) -> set[int]:
    return _ids(record, "arrived", "late", "staleness", "kept_nodes", "trimmed", "abstained_nodes")


def _count_round(sites: dict[int, SiteAccount], record: RoundRecord) -> None:
    missed, trimmed = _ids(record, "late"), _ids(record, "trimmed")
    late = missed | _ids(record, "staleness")
    for node in _sampled(record):
        site = sites[node]
        reason = record.get("rejected", {}).get(str(node))
        if node in trimmed:
            reason = record.get("dropped_by", {}).get(str(node), "trimmed")
        elif node in missed:
            reason = reason or "late"
        has_answered = node not in late and reason != Reason.ERROR_REPLY
        site.sampled += 1
        site.answered += has_answered
        site.dropped += has_answered and reason is not None
        if reason is not None:
            site.reasons[reason] += 1


def _note_privacy(sites: dict[int, SiteAccount], record: RoundRecord) -> None:
    """Keep each site's largest figure. Those for different neighbours do not compare, so its `LocalPrivacy` goes first."""
    for node, (epsilon, delta) in record.get("node_privacy", {}).items():
        site = sites[int(node)]
        neighbours = record.get("node_neighbours", {}).get(node)
        spent = Spent(float("inf") if epsilon is None else epsilon, delta or 0.0, neighbours)
        site.privacy = max(spent, site.privacy or spent, key=lambda each: (each.neighbours == REPLACE_ONE, *each[:2]))


def _add_bytes(sites: dict[int, SiteAccount], rounds: Iterable[RoundRecord]) -> None:
    up: Counter[int] = Counter()
    down: Counter[int] = Counter()
    for record in rounds:
        for node, (received, sent) in record["node_bytes"].items():
            up[int(node)] += received
            down[int(node)] += sent
    for node in {*sites, *down}:
        sites[node].bytes_up, sites[node].bytes_down = up[node], down[node]


def _add_shares(sites: dict[int, SiteAccount], moving: Sequence[RoundRecord]) -> None:
    if moving and all("node_weights" in record for record in moving):
        for node, site in sites.items():
            site.share = sum(record["node_weights"].get(str(node), 0.0) for record in moving) / len(moving)


def _natural(name: str) -> tuple[str, int, str]:
    """Return a key that sorts "site 2" before "site 10"."""
    stem = name.rstrip("0123456789")
    return stem.casefold(), len(name), name
