"""Each node's weight, from a round's report to the charts."""

from dataclasses import astuple

from flwr_robustcomp import RoundReport
from flwr_robustcomp.observers.charts.fates import weights_of
from flwr_robustcomp.observers.charts.specs import drawing, specification
from flwr_robustcomp.observers.records.round_record import deployed_record, simulated_record
from flwr_robustcomp.observers.records.schema import RoundLine
from flwr_robustcomp.simulations.report.filtering import weights
from tests.simulations.report.sections import section_of


def test_weights_are_recorded_by_partition_with_a_root_and_by_id_in_a_deployment():
    report, partitions = RoundReport(1, shares={70: 2 / 3, 80: 1 / 3}), {70: 1, 80: 0}
    record = simulated_record(report, partitions, (), rooted=True)
    RoundLine.check({"cell": "a", "round": 1, **record})
    assert record["node_weights"] == {"0": 0.333, "1": 0.667}
    assert deployed_record(report)["node_weights"] == {"70": 0.667, "80": 0.333}
    assert "node_weights" not in simulated_record(report, partitions, ())


def test_a_node_that_is_not_sampled_has_a_gap_and_a_trimmed_one_no_weight():
    records = [{"round": t, "node_weights": {"0": 0.5, other: 0.5}} for t, other in enumerate("121", 1)]
    records[-1]["trimmed"] = [1]
    chart = weights_of(records, {1}, name="w", title="W")
    assert list(map(astuple, chart.spans)) == [
        ("1, Byzantine", 1, 1, "about 1"),
        ("1, Byzantine", 3, 3, "0"),
        ("0", 1, 2, "about 1"),
        ("0", 3, 3, "> 1.25"),
        ("2", 2, 2, "about 1"),
    ]
    assert "about 1" in drawing(specification(chart))


def test_a_large_run_gives_a_small_chart_with_its_unusual_nodes():
    records = [{"round": t, "node_weights": {str(n): (n < 149) / 75 for n in range(t % 2, 150, 2)}} for t in range(1, 202)]
    chart = weights_of(records, (), name="w", title="W")
    assert (len(chart.spans), chart.others, astuple(chart.spans[-1])) == (100, 50, ("149", 1, 201, "0"))


def test_only_runs_with_weights_get_a_chart_and_a_table():
    section = section_of({("ours", "sign-flip"): 0.9})
    assert weights(section) == []
    section.runs[0].records[1]["node_weights"] = {"10": 0.75, "11": 0.25}
    (block,) = weights(section)
    assert [row[1:] for row in block.table.rows] == [["10", "1", "1.50", "1.50"], ["11", "1", "0.50", "0.50"]]
