"""The turning points in a run's records: its best round and its rollbacks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from flwr_robustcomp.errors import printable
from flwr_robustcomp.observers.records.record import RoundRecord, format_metric

__all__ = ["Milestone", "milestones", "rollback_milestone"]


class Milestone(NamedTuple):
    """A round to mark in a chart with a short ``label``, and the ``sentence`` that explains it."""

    round_: int
    label: str
    sentence: str


def milestones(records: Sequence[RoundRecord], metric: str, better: str) -> list[Milestone]:
    """Return the best round, and the rollbacks. The best is the one that the server keeps, or else the best by ``metric``."""
    marks = _best(records, metric, better)
    for record in records:
        if back := record.get("rolled_back"):
            marks.append(rollback_milestone(back["abandoned"], record["round"] - 1, back["without"]))
    return marks


def rollback_milestone(last: int, to: int, without: Sequence[str] = ()) -> Milestone:
    """Return the mark of a rollback from the round ``last``."""
    nodes = f", without {printable(', '.join(without), 400)}" if without else ""
    return Milestone(to, "rollback", f"The run went back from round {last} to round {to}{nodes}.")


def _best(records: Sequence[RoundRecord], metric: str, better: str) -> list[Milestone]:
    kept = [record for record in records if record.get("best_so_far")]
    values = {record["round"]: record[metric] for record in records if isinstance(record.get(metric), int | float)}
    if kept:
        metric = kept[-1]["best_so_far"]["metric"]
        values = {kept[-1]["round"]: kept[-1]["best_so_far"]["value"]}
    if not values:
        return []
    choose = max if better == "higher" else min
    best = choose(values, key=values.__getitem__)
    subject = "The server keeps the model of" if kept else "The best was"
    value = format_metric(metric, values[best]) if metric == "accuracy" else f"{values[best]:.4g}"
    return [Milestone(best, "best", f"{subject} round {best}, with {printable(metric)} {value}.")]
