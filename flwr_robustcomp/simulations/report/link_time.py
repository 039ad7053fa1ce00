"""The time that compression saves on a link of a given speed.

Every node has its own link, equally fast both ways, and nodes work in parallel. Training, and Flower's fixed cost per
message, are the same with and without the plugin, and cancel.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from flwr_robustcomp.records.record import RoundRecord

__all__ = ["Saving", "cpu_seconds", "saving"]


@dataclass(frozen=True)
class Saving:
    """Over a whole run: fewer bits on a node's link, for more seconds of processing.

    Examples
    --------
    >>> trade = Saving(megabits=800, added_seconds=4)
    >>> trade.seconds(10), trade.break_even
    (76.0, 200.0)
    """

    megabits: float
    added_seconds: float

    def seconds(self, mbit_per_second: float) -> float:
        """Return how much sooner the run ends; negative if later."""
        return self.megabits / mbit_per_second - self.added_seconds

    @property
    def break_even(self) -> float:
        """The Mbit/s below which time is saved."""
        if self.megabits <= 0:
            return 0.0
        return self.megabits / self.added_seconds if self.added_seconds > 0 else math.inf


def saving(stock: Sequence[RoundRecord], plugin: Sequence[RoundRecord], import_seconds: float) -> Saving:
    """Compare two runs of an app. A SuperNode starts a process for each message, which imports the plugin anew."""
    fewer_bytes = _total(stock, "link_bytes") - _total(plugin, "link_bytes")
    added = cpu_seconds(plugin) - cpu_seconds(stock) + import_seconds * _total(plugin, "exchanges")
    return Saving(8 * fewer_bytes / 1e6, added)


def cpu_seconds(records: Sequence[RoundRecord], parts: Sequence[str] = ("node", "server")) -> float:
    """Return a run's processor time; by default that of one node's mods and of the strategy."""
    return math.fsum(record.get("seconds", {}).get(part) or 0 for record in records for part in parts)


def _total(records: Sequence[RoundRecord], field: str) -> float:
    return math.fsum(value for record in records if isinstance(value := record.get(field), int | float))
