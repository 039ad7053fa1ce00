"""The differences between two traces of a run."""

from __future__ import annotations

import os
from dataclasses import dataclass

Rounds = dict[str, dict[str, dict[str, str]]]
"""The text of each item, by round, kind and item."""

KINDS = ("downlink headers", "downlink arrays", "uplink headers", "uplink arrays", "model", "report")
"""The kinds of items, in the order in which a round makes them."""

_SHOWN = 90
"""The most characters that are printed of a text."""


@dataclass(frozen=True)
class Difference:
    """An item that two traces have with different texts, or that one of them lacks."""

    round_: int
    kind: str
    item: str
    before: str
    after: str

    def __str__(self) -> str:
        common = len(os.path.commonprefix([self.before, self.after]))  # noqa: RUF071 (texts, not paths)
        start = max(0, common - _SHOWN // 2)
        before, after = _excerpt(self.before, start), _excerpt(self.after, start)
        return f"round {self.round_}, {self.item}: {before} -> {after}"


def differences(before: Rounds, after: Rounds) -> dict[str, list[Difference]]:
    """Return all differences by kind, the earliest first. A kind without any is left out."""
    by_kind: dict[str, list[Difference]] = {}
    for number in sorted(before | after, key=int):
        for kind in KINDS:
            old = before.get(number, {}).get(kind, {})
            new = after.get(number, {}).get(kind, {})
            for item in old | new:
                if old.get(item) != new.get(item):
                    difference = Difference(int(number), kind, item, old.get(item, "absent"), new.get(item, "absent"))
                    by_kind.setdefault(kind, []).append(difference)
    return by_kind


def _excerpt(text: str, start: int) -> str:
    head = "..." if start else ""
    tail = "..." if len(text) > start + _SHOWN else ""
    return head + text[start : start + _SHOWN] + tail
