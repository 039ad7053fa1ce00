"""Conversion of a `RoundReport` to a JSON round record, for simulations, `flwr run` and deployments."""

from __future__ import annotations

import statistics
from collections.abc import Collection, Iterable, Mapping

from flwr_robustcomp.filters import VectorSpread
from flwr_robustcomp.observers.records.findings import RECORDED
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.roster import PARTITION
from flwr_robustcomp.strategies import RoundReport

__all__ = ["deployed_record", "simulated_record"]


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
