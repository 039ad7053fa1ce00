"""The summary table of a comparison, with a row per combination of attack, compressor and strategy."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from flwr_robustcomp.observers.records.curves import Curves
from flwr_robustcomp.observers.records.record import RoundRecord, format_metric
from flwr_robustcomp.observers.records.traffic import senders, volume
from flwr_robustcomp.simulations.records.ranking import worst_of
from flwr_robustcomp.simulations.scenario.suite import Group, SuiteCell

__all__ = ["Row", "curves_of", "format_metric", "format_seconds", "headline", "or_infinite", "summarize", "worst_cases"]


@dataclass(frozen=True)
class Row:
    """The results of one combination of attack, compressor and strategy, over all seeds.

    Attributes
    ----------
    final, spread : float
        The final metric's mean over seeds, and its sample standard deviation; infinite if a run diverged.
    found : float or None
        Recall: the fraction of the Byzantine updates that were filtered out in the runs' second halves. None if the strategy
        never filtered out any update, if there are no attackers, or if clients are sampled.
    bytes_per_update : float
        The mean size of the array data in a client's reply.
    megabytes : float or None
        The array data of a whole run in both directions; None if the downlink was not recorded.
    backdoor : float or None
        The backdoor's mean success rate after the last round; None under other attacks.
    seconds : float or None
        A run's mean time on the virtual clock; None without one.
    mark : str
        Follows the figure if a run has a warning.
    """

    group: Group
    metric: str
    final: float
    spread: float
    found: float | None
    bytes_per_update: float
    megabytes: float | None = None
    backdoor: float | None = None
    seconds: float | None = None
    mark: str = ""


def curves_of(cells: Sequence[SuiteCell], curves: Curves, metric: str) -> dict[Group, list[list[float]]]:
    """Return the metric as ``[seed][round]`` for each combination of attack, compressor and strategy.

    ``cells`` are the runs, and ``curves`` their round records. Missing values become inf.
    """
    result: dict[Group, list[list[float]]] = {}
    for cell in cells:
        values = [or_infinite(record.get(metric)) for record in curves[cell.scenario.key]]
        result.setdefault(cell.group, []).append(values)
    return result


def summarize(cells: Sequence[SuiteCell], curves: Curves, metric: str) -> list[Row]:
    """Return a table row for each combination of attack, compressor and strategy, in the order of the runs (``cells``)."""
    rows = []
    for group, runs in curves_of(cells, curves, metric).items():
        members = [cell for cell in cells if cell.group == group]
        finals = [run[-1] for run in runs]
        replies = [(cell, record) for cell in members for record in curves[cell.scenario.key][1:]]
        recalls = []
        if any(record.get("trimmed") for _, record in replies):
            recalls = [share for cell, record in replies if (share := _found(cell, record)) is not None]
        updates = sum(senders(record, record.get("asked") or cell.scenario.asked) for cell, record in replies)
        volumes = [volume(curves[cell.scenario.key]) for cell in members]
        successes = [rate for cell in members if (rate := curves[cell.scenario.key][-1].get("backdoor")) is not None]
        times = [time for cell in members if (time := curves[cell.scenario.key][-1].get("virtual_seconds")) is not None]
        rows.append(
            Row(
                group,
                metric,
                statistics.fmean(finals),
                _deviation(finals),
                statistics.fmean(recalls) if recalls else None,
                sum(record.get("bytes", 0) for _, record in replies) / max(1, updates),
                None if any(sent.down is None for sent in volumes) else statistics.fmean(sent.total for sent in volumes) / 1e6,
                statistics.fmean(successes) if successes else None,
                statistics.fmean(times) if times else None,
            )
        )
    return rows


def headline(title: str, nodes: int, rows: Sequence[Row]) -> str:
    """Return a sentence that compares the first strategy with the others, at the largest number of Byzantine nodes."""
    hardest = max(row.group.byzantine for row in rows)
    subject = next(row for row in rows if row.group.byzantine == hardest)
    others = [r for r in rows if r is not subject and _setting(r) == _setting(subject)]
    clean = next((r for r in rows if r.group.byzantine == 0 and _subject(r) == _subject(subject)), None)
    several = len({row.group.compressor for row in rows if row.group.strategy == subject.group.strategy}) > 1
    attack = f" ({subject.group.attack})" if hardest else ""
    text = f"{title}, {hardest} of {nodes} nodes Byzantine{attack}: {_name(subject, several)} ends at "
    text += f"{subject.metric} {_final(subject)}"
    if clean is not None and hardest:
        text += f" ({_final(clean)} when all are honest)"
    if subject.found is not None:
        text += f" and trims {subject.found:.0%} of the Byzantine nodes"
    if others:
        text += "; " + ", ".join(f"{_name(row, several)} {_final(row)}" for row in others)
    return text + "."


def worst_cases(rows: Sequence[Row], better: str) -> list[str]:
    """Return a line with the worst attack on each strategy, at the most Byzantine nodes; none unless there are two attacks."""
    hardest = max(row.group.byzantine for row in rows)
    finals = {(_subject(row), row): row.final for row in rows if row.group.byzantine == hardest}
    several = len(set(map(_subject, rows))) > len({row.group.strategy for row in rows})
    worst = worst_of(finals, higher_is_better=better == "higher").values()
    if len(worst) == len(finals):
        return []

    def line(row: Row) -> str:
        text = f"worst attack on {_name(row, several)}: {row.group.attack}, {row.metric} {_final(row)}"
        backdoors = [other for subject, other in finals if subject == _subject(row) and other.backdoor is not None]
        highest = max(backdoors, key=lambda other: other.backdoor or 0, default=row)
        if highest is row:
            return text
        return f"{text}; highest backdoor success {highest.backdoor:.0%} ({highest.group.attack})"

    return [*map(line, worst)]


def _deviation(finals: Sequence[float]) -> float:
    if not all(map(math.isfinite, finals)):
        return math.inf
    return statistics.stdev(finals) if len(finals) > 1 else 0.0


def _setting(row: Row) -> tuple[int, str]:
    return row.group.byzantine, row.group.attack


def _subject(row: Row) -> tuple[str, str]:
    return row.group.strategy, row.group.compressor


def _name(row: Row, with_compressor: bool) -> str:
    return f"{row.group.strategy} with {row.group.compressor}" if with_compressor else row.group.strategy


def _final(row: Row) -> str:
    backdoor = "" if row.backdoor is None else f" with a backdoor success of {row.backdoor:.0%}"
    took = "" if row.seconds is None else f" after {format_seconds(row.seconds)} virtual seconds"
    return format_metric(row.metric, row.final) + row.mark + took + backdoor


def format_seconds(seconds: float | None) -> str:
    """Format a virtual time in whole seconds, or with three digits if it is short; None gives an empty string."""
    return "" if seconds is None else f"{seconds:,.0f}" if seconds >= 100 else f"{seconds:.3g}"


def or_infinite(value: float | None) -> float:
    """Return a recorded value as a float. None, which marks a diverged run, becomes infinity."""
    return math.inf if value is None else float(value)


def _found(cell: SuiteCell, record: RoundRecord) -> float | None:
    """Return the fraction of the Byzantine nodes whose updates were filtered out in one round of the run ``cell``.

    None in the run's first half, under client sampling, and without attackers.
    """
    scenario = cell.scenario
    sampled = scenario.sampled or record.get("asked", scenario.nodes) != scenario.nodes
    if scenario.byzantine == 0 or sampled or 2 * record["round"] <= scenario.rounds:
        return None
    return len(scenario.byzantine_partitions & set(record.get("trimmed") or ())) / scenario.byzantine
