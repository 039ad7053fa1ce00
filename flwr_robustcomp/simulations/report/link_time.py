"""The time that compression saves on a link of a given speed.

It assumes that nodes work in parallel, each on its own link, equally fast both ways. Latency counts per network request, of
which a Flower message needs many. Training time and Flower's fixed cost per message are ignored: the plugin changes neither.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from flwr_robustcomp.observers.records.record import RoundRecord

__all__ = ["LATENCY", "Saving", "cpu_seconds", "saving", "total"]

LATENCY = 0.05
"""The assumed one-way latency of a link, in seconds."""

_REQUEST = (2 * LATENCY + 0.01) / 2
"""The seconds that one network request adds to a Flower message, which is transferred in many requests.

A request takes a round trip plus 10 ms of work in the SuperLink. That sum is halved, since two requests run at once.
"""


@dataclass(frozen=True)
class Saving:
    """The plugin's trade-off over a whole run: traffic saved on one node's link, against added time.

    ``added_seconds`` is the plugin's extra processing time, minus the latency saved by making fewer network requests.

    Examples
    --------
    >>> trade = Saving(megabits=800, added_seconds=4)
    >>> trade.seconds(10), trade.break_even
    (76.0, 200.0)
    """

    megabits: float
    added_seconds: float

    def seconds(self, mbit_per_second: float) -> float:
        """Return the seconds saved at a link speed; negative if the run takes longer."""
        return self.megabits / mbit_per_second - self.added_seconds

    @property
    def break_even(self) -> float:
        """The link speed, in Mbit/s, below which the plugin saves time."""
        if self.megabits <= 0:
            return 0.0
        return self.megabits / self.added_seconds if self.added_seconds > 0 else math.inf


def saving(stock: Sequence[RoundRecord], plugin: Sequence[RoundRecord], import_seconds: float) -> Saving:
    """Return the traffic saved and the time added by a run with the plugin, against a run without (``stock``).

    ``import_seconds`` is the time to import the plugin. It is paid for every message, since a SuperNode starts a new
    process for each.
    """
    fewer_bytes = total(stock, "link_bytes") - total(plugin, "link_bytes")
    rounds = sum("seconds" in record for record in plugin)
    added = rounds * (cpu_seconds(plugin) - cpu_seconds(stock)) + import_seconds * total(plugin, "exchanges")
    fewer_objects = total(stock, "link_objects") - total(plugin, "link_objects")
    return Saving(8 * fewer_bytes / 1e6, added - _REQUEST * fewer_objects)


def cpu_seconds(records: Sequence[RoundRecord], parts: Sequence[str] = ("node", "server")) -> float:
    """Return the median CPU seconds per round. The median leaves out the warm-up in the first rounds.

    ``parts`` says what to add up: "app" (the ClientApp), "node" (the plugin's mods) and "server" (the strategy).
    """
    rounds = [math.fsum(record["seconds"].get(part) or 0 for part in parts) for record in records if "seconds" in record]
    return statistics.median_low(rounds or [0.0])


def total(records: Sequence[RoundRecord], field: str) -> float:
    """Sum a field over the rounds."""
    return math.fsum(value for record in records if isinstance(value := record.get(field), int | float))
