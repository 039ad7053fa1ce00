"""The inner classes of 0.5.0 are found under their former names."""

import pkgutil

import pytest

RENAMED = {
    "server:Defence": "server:AggregationPlan",
    "defended:Decoded": "decoding:AcceptedUpdates",
    "defended:Defended": "decoding:KeptUpdates",
    "nodes.findings:Findings": "nodes.symptom_tracker:SymptomTracker",
}


@pytest.mark.parametrize(("old", "new"), RENAMED.items())
def test_a_former_name_gives_the_class_and_names_it(old, new):
    with pytest.deprecated_call(match=new.partition(":")[2]):
        former = pkgutil.resolve_name(f"flwr_robustcomp.strategies.{old}")
    assert former is pkgutil.resolve_name(f"flwr_robustcomp.strategies.{new}")
