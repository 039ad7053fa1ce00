"""The findings in a run's records, which list each one when it arises and when it clears."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields

from flwr_robustcomp.defence.log import listed, node_label
from flwr_robustcomp.errors import printable
from flwr_robustcomp.observers.records.record import RoundRecord, node_names
from flwr_robustcomp.strategies.finding import Finding, grouped, ranked

__all__ = ["COLUMNS", "RECORDED", "finding_rows", "findings_in"]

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
