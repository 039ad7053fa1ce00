"""A round's record: its conversion from a `RoundReport`, and its findings and traffic."""

from __future__ import annotations

import statistics
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields

from flwr_robustcomp.defence.measurements import listed, node_label
from flwr_robustcomp.errors import printable
from flwr_robustcomp.filters import VectorSpread
from flwr_robustcomp.observers.records.record import RoundRecord, node_names
from flwr_robustcomp.roster import PARTITION
from flwr_robustcomp.strategies import RoundReport
from flwr_robustcomp.strategies.finding import Finding, grouped, ranked

RECORDED = tuple(field.name for field in fields(Finding) if field.name not in ("node", "round_"))
"""The fields of a finding in a record, which has its node as the key."""

COLUMNS = ("node", "status", "seen", "likely causes", "what to do")


def findings_in(records: Sequence[RoundRecord]) -> list[Finding]:
    """Return each node's latest finding, the gravest first."""
    latest = {}
    for record in records:
        for node, entry in record.get("node_findings", {}).items():
            values = {name: entry[name] for name in RECORDED} | {"causes": tuple(entry["causes"])}
            latest[node] = Finding(node=int(node), round_=record["round"], **values)
    return ranked(latest.values())


def finding_rows(records: Sequence[RoundRecord]) -> list[list[str]]:
    """Return the `COLUMNS` of the nodes' latest findings, as plain text. Like findings share the row of the earliest."""
    names, rows = node_names(records), []
    for group in grouped(findings_in(records)):
        first = group[0]
        who = listed([node_label(finding.node, names) for finding in group])
        texts = f"{first.kind}: {first.seen}", first.likely, "" if first.cleared else first.advice
        rows.append([who, first.status, *(printable(text, 4000) for text in texts)])
    return rows


def simulated_record(
    report: RoundReport, partition_of: Mapping[int, int], liars: Collection[int], *, rooted: bool = False
) -> RoundRecord:
    """Return the record of a simulated round, with nodes identified by partition and no machine-dependent data.

    ``partition_of`` maps node ids to partitions, and is empty if they are unknown, as under `flwr run`. ``liars`` holds the
    Byzantine partitions. The nodes' weights are recorded if the server has a root (``rooted``).
    """
    record = _record(report, partition_of) | (_weights(report, partition_of) if rooted else {})
    sizes = report.examples.values()
    if partition_of and sizes and max(sizes) - min(sizes) > 1:  # an even split would only make every line longer
        record["node_examples"] = {str(partition_of[node]): size for node, size in report.examples.items()}
    if report.norms and partition_of:  # Byzantine nodes are known only by partition
        norms = {partition_of[node]: norm for node, norm in report.norms.items()}
        honest = [norm for partition, norm in norms.items() if partition not in liars]
        record["norms"] = _ranges(honest=honest, byzantine=[norm for partition, norm in norms.items() if partition in liars])
    return record


def deployed_record(report: RoundReport) -> RoundRecord:
    """Return the record of a deployment's round. Unlike a simulation's, it has node ids, kept and late nodes, and timings."""
    record = _record(report, {}) | _weights(report, {})
    record |= {
        "kept_nodes": sorted(report.kept),
        "node_examples": {str(node): size for node, size in report.examples.items()},
        "late": sorted(report.missed),
        "arrived": {str(node): round(seconds, 3) for node, seconds in sorted(report.arrived.items())},
        "seconds": {station: round(seconds, 6) for station, seconds in report.seconds.items()},
        "node_bytes": {
            str(node): [report.bytes_from.get(node, 0), report.bytes_to.get(node, 0)]
            for node in sorted({*report.bytes_from, *report.bytes_to})
        },
    }
    if_any = {
        "dropped_by": {str(node): verdict.filter for node, verdict in report.filtered.items() if node in report.trimmed},
        "node_privacy": {str(node): [spent.epsilon, spent.delta] for node, spent in sorted(report.privacy.items())},
        "node_neighbours": {str(node): spent.neighbours for node, spent in sorted(report.privacy.items())},
        "former_ids": {str(former): node for former, node in report.former_ids.items()},
    }
    record |= {field: values for field, values in if_any.items() if values}
    if report.partitions:  # an app's simulation, whose ids can change from run to run
        by_partition = {str(node): f"{PARTITION}{partition}" for node, partition in report.partitions.items()}
        record["node_names"] = by_partition | record.get("node_names", {})
    if report.norms:  # Byzantine nodes are unknown here, so group by the filter's decision
        trimmed = [norm for node, norm in report.norms.items() if node in report.trimmed]
        record["norms"] = _ranges(kept=[report.norms[node] for node in report.kept if node in report.norms], trimmed=trimmed)
    return record


def _record(report: RoundReport, names: Mapping[int, int]) -> RoundRecord:
    record: RoundRecord = {
        "kept": len(report.kept),
        "trimmed": sorted(names.get(node, node) for node in report.trimmed),
        "rejected": {str(names.get(r.node_id, r.node_id)): str(r.reason) for r in report.rejected},
        "threshold": report.threshold,
        "bytes": report.bytes_received,
        "bytes_sent": report.bytes_sent + report.bytes_sent_ahead,
        "bytes_dense": report.bytes_dense,
        "forms": dict(report.forms),
        "resent": sorted(names.get(node, node) for node in report.resent),
        "skipped": report.skipped,
        "delta": report.delta,
    }
    if report.bytes_dense_ahead:
        record["bytes_dense_ahead"] = report.bytes_dense_ahead
    if report.spread is not None:
        record["spread"] = _rounded(report.spread)
    if report.minority_warning is not None:
        record["minority_warning"] = report.minority_warning
    if report.roster_warning is not None:
        record["roster_warning"] = report.roster_warning
    for finding in report.findings:
        if finding.round_ == report.round_:
            entry = {name: getattr(finding, name) for name in RECORDED} | {"causes": list(finding.causes)}
            record.setdefault("node_findings", {})[str(names.get(finding.node, finding.node))] = entry
    if report.names:
        record["node_names"] = {str(names.get(node, node)): name for node, name in report.names.items()}
    if report.abstained:
        record["abstained_nodes"] = sorted(names.get(node, node) for node in report.abstained)
    if report.staleness:
        record["staleness"] = {str(names.get(node, node)): age for node, age in report.staleness.items()}
    if report.alarm is not None:
        record["alarm"] = report.alarm
    if report.rolled_back is not None:
        record["rolled_back"] = {"abandoned": report.rolled_back.abandoned, "without": list(report.rolled_back.without)}
    if report.threshold and report.trimmed:
        ratios = sorted((names.get(node, node), norm / report.threshold) for node, norm in report.trimmed.items())
        record["excess"] = {str(node): _digits(ratio, 3) for node, ratio in ratios}
    return record


def _weights(report: RoundReport, names: Mapping[int, int]) -> RoundRecord:
    weights = sorted((names.get(node, node), weight) for node, weight in report.shares.items())
    return {"node_weights": {str(node): _digits(weight, 3) for node, weight in weights}} if weights else {}


def _rounded(spread: VectorSpread) -> dict[str, float | list[float] | None]:
    """Return the heterogeneity statistics rounded to six digits, since further digits depend on the processor."""
    spread_ratio, other = (None if ratio is None else _digits(ratio, 6) for ratio in (spread.ratio, spread.direction_ratio))
    cosines = None if spread.cosines is None else [round(cosine, 6) for cosine in spread.cosines]
    return {"ratio": spread_ratio, "direction_ratio": other, "cosines": cosines}


def _digits(value: float, count: int) -> float:
    return float(f"{value:.{count}g}")


def _ranges(**groups: Iterable[float]) -> dict[str, list[float]]:
    """Return the minimum, median and maximum of each non-empty group."""
    by_group = {name: list(members) for name, members in groups.items()}
    return {name: [min(of), statistics.median(of), max(of)] for name, of in by_group.items() if of}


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
    >>> from flwr_robustcomp.observers.records.round_record import volume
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
