"""A collapse raises the alarm in its round, with the sites and the last good round; a tie in the median causes none."""

import numpy as np
import pytest
import torch

from flwr_robustcomp import Identity, from_arrays
from flwr_robustcomp.defence.sums import _median
from flwr_robustcomp.observers import Every, Recorder
from flwr_robustcomp.observers.records.curves import read_curves
from flwr_robustcomp.simulations.runs.run import run_scenario
from tests.simulations.kit import digits
from tests.support.effort import effort
from tests.support.rounds import MODEL, answer, ask
from tests.support.sites import FIRST, Site, Sites
from tests.support.weighted_rounds import similar, strategy_of

MEANS = torch.tensor([0.5, -0.5])


def after_raw_pixels(broken):
    """Return the reports and the last model of four nodes, of which the first ``broken`` skip their scaling in round 3."""
    strategy, model = strategy_of(), MODEL | {"bn.running_mean": MEANS, "bn.running_var": torch.ones(2)}
    for round_ in (1, 2, 3):
        replies = []
        for node, (request, row) in enumerate(zip(ask(strategy, 4, model, round_), similar(4), strict=True)):
            scale = 255 if round_ == 3 and node < broken else 1
            seen = {"bn.running_mean": scale * MEANS, "bn.running_var": torch.full((2,), scale**2.0)}
            replies.append(answer(request, torch.from_numpy(row).float(), Identity(), model=model | seen))
        model = from_arrays(strategy.aggregate_train(round_, replies)[0])
    return strategy.reports, model


@pytest.mark.parametrize("broken", [1, 2, 3])
def test_far_statistics_stay_out_unless_a_majority_sends_them_and_then_raise_the_alarm(broken):
    (*before, report), model = after_raw_pixels(broken)
    assert not any(report.alarm or report.findings for report in before)
    assert [(finding.node - FIRST, finding.kind) for finding in report.findings] == [(n, "statistics") for n in range(broken)]
    assert torch.equal(model["bn.running_mean"], MEANS) == (report.alarm is None) == (broken < 3)
    if report.alarm:
        assert [f"partition-{node}" in report.alarm for node in range(4)] == [1, 1, 1, 0]
        assert report.alarm.endswith("round is 2")


@pytest.mark.parametrize("seed", range(effort(5, 100)))
def test_the_median_of_buffers_stays_in_the_range_of_any_majority(seed):
    rng = np.random.default_rng(seed)
    for count in range(1, 9):
        values = torch.from_numpy(rng.standard_normal((count, 6)) * rng.choice([1, 1e3], (count, 1)))
        median, ordered = _median(list(values), torch.from_numpy(rng.standard_normal(6))), values.sort(dim=0).values
        assert ((median == ordered[(count - 1) // 2]) | (median == ordered[count // 2])).all()


def test_a_trusted_site_that_breaks_raises_the_alarm_at_once():
    table = {"strategy": {"roster": "{partition-2.trusted = true}"}}
    *before, report = Sites({2: Site(scale=255, rounds=range(4, 9))}, table=table, rounds=4).run()[0].reports
    assert not any(report.alarm for report in before)
    assert "partition-2" in report.alarm and "partition-1" not in report.alarm and report.alarm.endswith("round is 3")
    assert [(finding.level, "trusted" in finding.advice) for finding in report.findings] == [("broken", True)]


def test_a_fall_in_accuracy_raises_the_alarm_in_the_log_the_report_and_the_record(tmp_path, caplog):
    sites = Sites(dict.fromkeys(range(6), Site(shift=1, rate=3, rounds=range(5, 9))), rounds=5)
    *before, report = sites.run(sites.strategy(on_round=Every(Recorder(tmp_path))))[0].reports
    assert not any(report.alarm for report in before) and report.alarm.endswith("round is 4")
    (records,) = read_curves(tmp_path).values()
    assert records[-1]["alarm"] == report.alarm and caplog.text.count(report.alarm) == 1


@pytest.mark.parametrize(
    ("lengths", "good"),
    [([1, 1, 1, 1, 1, 1, 1e6], 6), ([1, 1, 1, 2, 9, 90, 1e6], 3), ([1, 2, 4, 4, 3, 3, 1e6], 6), ([1, 3, 9, 90, 1e6, 1e9], 1)],
    ids=["sudden", "gradual", "warm-up", "from the start"],
)
def test_the_last_good_round_is_before_the_steps_began_to_grow(lengths, good):
    strategy, rows = strategy_of(trim=0), torch.from_numpy(similar(4)).float()
    for round_, length in enumerate(lengths, 1):
        requests = ask(strategy, 4, MODEL, round_)
        strategy.aggregate_train(
            round_, [answer(one, length * row, Identity()) for one, row in zip(requests, rows, strict=True)]
        )
    assert strategy.reports[-1].alarm.endswith(f"round is {good}")


def test_a_simulation_records_a_fall_in_accuracy():
    attack = {"name": "scaling", "factor": -99.0, "start": 15}
    fields = {"problem": {"name": "digits", "hidden": 32}, "strategy": {"name": "robust-compressed", "trim": 0}}
    records = run_scenario(digits(nodes=3, byzantine=1, rounds=15, compressor="identity", attack=attack, **fields))
    assert [record["round"] for record in records if "alarm" in record] == [15]
