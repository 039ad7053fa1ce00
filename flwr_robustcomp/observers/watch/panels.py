"""The live page's charts: metric, traffic, excluded nodes, weights, update norms and round time."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import replace

from flwr_robustcomp.observers.charts.fates import fates_of
from flwr_robustcomp.observers.charts.series import Chart, Series, abandoned_series, axis_of, metric_series, norm_series
from flwr_robustcomp.observers.charts.specs import Panel
from flwr_robustcomp.observers.charts.weights import weights_of
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.observers.records.traffic import dense_bytes
from flwr_robustcomp.observers.watch.answers import View

__all__ = ["panels_of"]

_GROUPS = ("honest", "byzantine", "kept", "trimmed")
"""The groups of update norms in a record: honest and Byzantine in a simulation, kept and trimmed in a deployment."""

_STATIONS = ("replies", "aggregation", "evaluation")


def panels_of(view: View) -> Iterator[Panel]:
    """Yield each chart for which the run has recorded data."""
    records = view.records
    trained = [record for record in records if record["round"] > 0]
    metric = view.run.metric
    curves = [metric_series(metric, 0, records, metric), *abandoned_series(view.run.abandoned, metric)]
    if any(curve.x for curve in curves):
        chart = _chart("metric", metric.capitalize(), records, curves, metric, percent=metric == "accuracy")
        yield replace(chart, marks=[(mark.round_, mark.label) for mark in view.run.milestones])
    if trained:
        yield _traffic(trained)
    if any(record.get("norms") for record in trained):
        yield _norms(trained)
    if any(record.get("seconds") for record in trained):
        times = [{**record.get("seconds", {}), "round": record["round"]} for record in trained]
        lines = [metric_series(station, look, times, station) for look, station in enumerate(_STATIONS)]
        yield _chart("seconds", "Time of a round by station", trained, lines, "seconds", log=True)
    byzantine = view.run.scenario.byzantine_partitions if view.run.scenario else ()
    if weights := weights_of(records, byzantine, name="weights", title="Weights by round, where 1 is an equal share"):
        yield weights
    if trained:  # the last one, which the page makes as wide as it can
        scenario = view.run.scenario
        attackers = {account.node for account in view.accounts if account.byzantine}
        # A deployment's nodes are not numbered from 0, so only those with excluded updates are shown.
        title = "Nodes by round" if scenario else "Nodes that were left out, by round"
        yield fates_of(records, 0 if scenario is None else scenario.nodes, attackers, title=title)


def _traffic(records: Sequence[RoundRecord]) -> Chart:
    """Chart the cumulative traffic, beside the traffic that dense models would have needed."""
    sent = _summed(record.get("bytes", 0) + (record.get("bytes_sent") or 0) for record in records)
    dense = _summed(map(dense_bytes, records))
    rounds = [record["round"] for record in records]
    lines = [Series("sent", 0, rounds, sent), *([Series("dense", 7, rounds, dense)] if dense[-1] else [])]
    return _chart("traffic", "Traffic so far, both ways", records, lines, "MB")


def _norms(records: Sequence[RoundRecord]) -> Chart:
    """Chart by round the norm threshold, and the min, median and max update norm of each node group, such as honest nodes."""
    series = norm_series(records, {group: group for group in _GROUPS}, threshold_look=7)
    values = [value for line in series for value in (*line.mid, *line.low, *line.high)]
    x, y = axis_of("round", [0, records[-1]["round"]]), axis_of("norm of the update", values, log=True)
    return Chart("norms", "Norms against the threshold", series, x, y)


def _chart(
    name: str,
    title: str,
    records: Sequence[RoundRecord],
    lines: Sequence[Series],
    label: str,
    *,
    log: bool = False,
    percent: bool = False,
) -> Chart:
    series = [line for line in lines if line.x]
    last = max([record["round"] for record in records[-1:]] + [line.x[-1] for line in series])
    values = [value for line in series for value in line.mid]
    return Chart(name, title, series, axis_of("round", [0, last]), axis_of(label, values, log=log, percent=percent))


def _summed(counts: Iterator[int]) -> list[float]:
    return [total / 1e6 for total in itertools.accumulate(counts)]
