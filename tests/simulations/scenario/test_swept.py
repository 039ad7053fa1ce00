"""A suite sweeps any field of its scenarios, and its report charts the result against it."""

import pytest

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp.observers.charts.specs import drawing, specification
from flwr_robustcomp.simulations.records.provenance import note_start
from flwr_robustcomp.simulations.report.curves import sweeps
from flwr_robustcomp.simulations.report.export import run_table
from flwr_robustcomp.simulations.report.page import chapters
from flwr_robustcomp.simulations.report.study import read_study
from flwr_robustcomp.simulations.runs.sweep import run_cells
from flwr_robustcomp.simulations.scenario.suite import Suite

STRATEGIES = [{"name": "norm-threshold", "compressor": "arraywise"}, {"name": "fed-avg", "compressor": "identity", "rounds": 2}]
BASE = {"nodes": 5, "rounds": 2, "problem": {"name": "classification", "model": "logistic", "samples": 100}}


def suite(sweep, **fields):
    return Suite.parse({"title": "T", "base": BASE, "strategies": STRATEGIES, "sweep": sweep, **fields})


@pytest.mark.parametrize(
    ("key", "values", "distinct"),
    [
        ("problem.alpha", [0.1, 1.0], 8),
        ("nodes", [5, 9], 8),
        ("compressor.bits", [0.5, 2], 6),  # FedAvg's compressor has none
        ("strategy.trim", [1, 2], 6),
        ("rounds", [3, 4], 6),  # FedAvg has its own
        ("attack.variance", [1.0, 2.0], 6),  # the runs without attack are shared
        ("downlink.name", ["auto", "dense"], 8),
    ],
)
def test_a_value_reaches_the_runs_that_have_its_field(key, values, distinct):
    swept = suite({key: values}, byzantine=[0, 1])
    cells = swept.cells()
    assert [cell.scenario.to_run_config()[key] for cell in cells[1::4]] == values
    assert swept.size == len({cell.name for cell in cells}) == 8
    assert len({cell.scenario.key for cell in cells}) == distinct


@pytest.mark.parametrize(
    "sweep",
    [{"alpha": [1]}, {"nodes": 5}, {"nodes": []}, {"nodes": [5, 5]}, {"seed": [1]}, {"compressor": {"bit": [1]}}, [1]],
    ids=str,
)
def test_a_bad_sweep_gets_one_line(sweep):
    with pytest.raises(ConfigurationError, match=r"\Asweep[^\n]*\Z"):
        suite(sweep)


def recorded(swept, out):
    note_start(out, [], {"t": swept})
    run_cells([cell.scenario for cell in swept.cells()], out)
    return read_study(out)


def test_the_charts_show_the_recorded_accuracy_loss_and_backdoor(tmp_path):
    study = recorded(suite({"byzantine": [2, 0, 1]}, attacks=["backdoor"]), tmp_path)
    accuracy, backdoor = (block.charts[0].series[1] for block in sweeps(study)[0].blocks)
    records = {section.swept["byzantine"]: section.of(strategy="fed-avg")[-1].records for section in study.sections}
    assert (accuracy.x, accuracy.mid) == ([0, 1, 2], [records[count][-1]["accuracy"] for count in (0, 1, 2)])
    assert (backdoor.x, backdoor.mid) == ([1, 2], [records[count][-1]["backdoor"] for count in (1, 2)])
    chapter = chapters(study, None)[0]
    assert chapter.verdicts.comparable and len(run_table(study).rows) == 6
    for metric in ("loss", "backdoor"):
        assert chapter.blocks[metric][-1].charts[-1].series[0].mid == [record[metric] for record in records[2]]


def test_words_label_the_axis_and_a_second_field_gets_charts_of_its_own(tmp_path):
    (sweep,) = sweeps(recorded(suite({"problem": {"training": ["minibatch", "local"]}, "nodes": [3, 4]}), tmp_path))
    assert len(sweep.blocks) == 2
    assert ">minibatch</text>" in drawing(specification(sweep.blocks[0].charts[0]))
