"""The closing line names the stage that the reports show to have taken the most weight."""

import logging

import numpy as np

from flwr_robustcomp.strategies import RoundReport, Verdict
from flwr_robustcomp.strategies.report import busiest_stage
from tests.support.defended_runs import D, Run

NORMS = dict.fromkeys(range(3), 1.0)


def test_the_losses_of_all_rounds_add_up_and_a_skipped_round_has_none():
    cut = RoundReport(1, norms=NORMS, filtered={0: Verdict("norm-limit", 0.4)})
    dropped = RoundReport(2, norms=NORMS, filtered={1: Verdict("reputation", 0.0)})
    skipped = RoundReport(3, norms=NORMS, filtered={1: Verdict("reputation", 0.0)}, skipped="too few")
    assert busiest_stage([cut, dropped]) == "reputation"
    assert busiest_stage([cut, cut, dropped, skipped]) == "norm-limit"
    assert busiest_stage([RoundReport(1, norms=NORMS), skipped]) is None


def test_a_large_node_whose_size_is_capped_counts_for_the_sizes():
    report = RoundReport(1, norms=NORMS, examples={0: 1000, 1: 10, 2: 10}, weights=dict.fromkeys(range(3), 1 / 3))
    assert busiest_stage([report]) == "sizes"


def test_the_log_names_the_stage_of_the_verdicts_once(caplog):
    run = Run()
    run.play(np.eye(5, D) * [[1000], [1], [1], [1], [1]])
    (verdict,) = run.report.filtered.values()
    with caplog.at_level(logging.INFO, "flwr"):
        caplog.clear()
        run.strategy.history.log_findings()
        run.strategy.history.log_findings()
    assert caplog.text.count(f"by {verdict.filter} ") == 1
