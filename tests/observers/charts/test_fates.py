from __future__ import annotations

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp.observers.charts.fates import fates_of

NODES = st.sets(st.integers(0, 9))


@st.composite
def _records(draw: st.DrawFn) -> list[dict[str, Any]]:
    records: list[dict[str, Any]] = [{"round": 0}]
    for t in range(1, draw(st.integers(1, 12)) + 1):
        trimmed, rejected = draw(NODES), draw(NODES)
        records.append({"round": t, "trimmed": [*trimmed - rejected], "rejected": {str(node): "why" for node in rejected}})
    return records


@given(_records(), NODES)
def test_spans_say_what_the_records_say(records: list[dict[str, Any]], byzantine: set[int]) -> None:
    fates = fates_of(records, 10, byzantine)
    told = {(span.node, t, span.fate) for span in fates.spans for t in range(span.first, span.last + 1)}
    names = {node: f"{node}, Byzantine" if node in byzantine else str(node) for node in range(10)}
    meant = {(names[node], r["round"], "trimmed") for r in records for node in r.get("trimmed", ())}
    meant |= {(names[int(node)], r["round"], "rejected") for r in records for node in r.get("rejected", ())}
    assert told == meant
    assert sorted(fates.names) == sorted(names.values())
    assert all("Byzantine" in name for name in fates.names[: len(byzantine)])


def test_of_many_nodes_those_left_out_most_often_are_shown() -> None:
    records = [{"round": t, "trimmed": [7, 90 + t]} for t in range(1, 61)]
    fates = fates_of(records, 1000, {3})
    assert len(fates.names) == 40
    assert "7" in fates.names
    assert ["960" in note for note in fates.notes] == [True]
