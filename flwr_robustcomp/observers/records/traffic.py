"""Traffic totals from records."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from flwr_robustcomp.observers.records.record import RoundRecord

__all__ = ["Volume", "dense_bytes", "is_saving", "senders", "volume"]


@dataclass(frozen=True)
class Volume:
    """The traffic of a whole run, in bytes of array data.

    Attributes
    ----------
    up : int
        The total of the replies.
    down : int or None
        The total of the messages to the nodes; None if it was not recorded.
    dense : int or None
        The total in both directions if every sampled node had received and returned the dense model, and had received it
        again for each evaluation.

    Examples
    --------
    >>> from flwr_robustcomp.observers.records.traffic import volume
    >>> traffic = volume([{"round": 0}, {"round": 1, "bytes": 30, "bytes_sent": 20, "bytes_dense": 400}])
    >>> traffic.total, traffic.dense / traffic.total
    (50, 16.0)
    >>> volume([{"round": 0}, {"round": 1, "bytes": 30}])
    Volume(up=30, down=None, dense=None)
    """

    up: int
    down: int | None
    dense: int | None

    @property
    def total(self) -> int:
        """The uplink bytes plus the downlink bytes, if those were recorded."""
        return self.up + (self.down or 0)


def volume(records: Sequence[RoundRecord]) -> Volume:
    """Sum the traffic over a run's round records."""
    down, dense = (_sum(records, name) for name in ("bytes_sent", "bytes_dense"))
    return Volume(
        sum(record.get("bytes", 0) for record in records), down, None if dense is None else sum(map(dense_bytes, records))
    )


def dense_bytes(record: RoundRecord) -> int:
    """Return what a round would have taken in both directions with the dense model, including the download to evaluate it."""
    return int(2 * (record.get("bytes_dense") or 0) + record.get("bytes_dense_ahead", 0))


def _sum(records: Sequence[RoundRecord], name: str) -> int | None:
    """Sum a field over the training rounds; None if there are none, or one lacks the field."""
    values = [record.get(name) for record in records if record["round"] > 0]
    return None if None in values or not values else sum(value for value in values if value is not None)


def is_saving(ratio: float) -> bool:
    """Whether so many times fewer bytes are a saving worth the word, which they are not if the ratio would print as 1.0."""
    return ratio >= 1.05


def senders(record: RoundRecord, asked: int) -> int:
    """Return how many of the nodes that a round ``asked`` sent an update, and not an error. A deployment's record says who."""
    if "arrived" in record:
        asked = len(record["arrived"])
    return max(0, asked - list(record.get("rejected", {}).values()).count("error-reply"))
