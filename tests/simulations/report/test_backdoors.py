"""A backdoor is judged by its success, whatever the accuracy."""

import pytest

from flwr_robustcomp.simulations.comparison.compare import summarize, worst_cases
from flwr_robustcomp.simulations.records.caveats import caveats_of
from flwr_robustcomp.simulations.report.curves import against_rounds
from flwr_robustcomp.simulations.report.heatmap import heat_map
from flwr_robustcomp.simulations.report.page import worst_attacks
from flwr_robustcomp.simulations.report.section import Run, Section
from flwr_robustcomp.simulations.report.verdicts import judge
from flwr_robustcomp.simulations.report.words import cards, summary
from flwr_robustcomp.simulations.scenario.suite import Suite
from flwr_robustcomp.simulations.scenario.unused import unused_settings


def test_the_most_accurate_defence_is_beaten_by_a_backdoor_that_works():
    finals = {"fed-avg": (0.95, 0.416), "krum": (0.93, 0.02)}
    suite = Suite(
        title="T", base={"rounds": 1, "problem": "digits"}, strategies=list(finals), attacks=["backdoor"], byzantine=[0, 2]
    )
    runs = []
    for cell in suite.cells():
        accuracy, success = finals[cell.group.strategy]
        last = {"round": 1, "accuracy": accuracy} | ({"backdoor": success} if cell.group.byzantine else {})
        runs.append(Run(cell, [{"round": 0, "accuracy": 0.1}, last], {}))
    section = Section("t", "T", suite.cells(), runs, {}, "accuracy", "higher", 12, {})
    verdicts = judge(section)
    attacked = [cell for cell in heat_map(section, verdicts).cells if cell.setting[0]]
    assert [(cell.verdict, cell.best) for cell in attacked] == [("beaten", False), ("holds", True)]
    assert "42" in attacked[0].text
    assert "42" in " ".join(summary(section, verdicts))
    assert cards(section, verdicts)[0].headline == "krum"
    rows = summarize(suite.cells(), {run.cell.scenario.key: run.records for run in runs}, "accuracy")
    assert [row.backdoor for row in rows] == [None, 0.416, None, 0.02]


def test_the_summary_names_the_nodes_with_other_inputs():
    suite = Suite(title="T", base={"rounds": 1, "problem": "digits"}, strategies=["krum"], attacks=["backdoor"], byzantine=[2])
    finding = {"level": "unusual", "seen": "", "since": 1, "causes": [], "advice": "", "cleared": False}
    findings = {"137": finding | {"kind": "other inputs"}, "148": finding | {"kind": "long"}}
    records = [{"round": 0, "accuracy": 0.1}, {"round": 1, "accuracy": 0.9, "backdoor": 0.9, "node_findings": findings}]
    section = Section("t", "T", suite.cells(), [Run(*suite.cells(), records, {})], {}, "accuracy", "higher", 12, {})
    words = " ".join(summary(section, judge(section)))
    assert "137" in words and "148" not in words


def test_each_defence_has_its_own_worst_attack_and_backdoor():
    attacks = ["search", "sign-flip", "backdoor", "faint-backdoor"]
    finals = {"fed-avg": [0.2, None, 0.9, 0.9], "krum": [0.5, 0.8, 0.9, 0.9]}
    successes = {"fed-avg": [None, None, 0.9, 0.6], "krum": [None, None, 0.0, 0.3]}
    suite = Suite(title="T", base={"rounds": 1, "problem": "digits"}, strategies=list(finals), attacks=attacks, byzantine=[2])
    runs = []
    for cell in suite.cells():
        strategy, attack = cell.group.strategy, attacks.index(cell.group.attack)
        last = {"round": 1, "accuracy": finals[strategy][attack], "backdoor": successes[strategy][attack]}
        runs.append(Run(cell, [{"round": 0, "accuracy": 0.1}, last], {}))
    section = Section("t", "T", suite.cells(), runs, {}, "accuracy", "higher", 12, {})
    rows = worst_attacks(section, judge(section)).rows
    assert [(*row[:2], row[-1][:2]) for row in rows] == [("krum", "search", "30"), ("fed-avg", "sign-flip", "90")]
    lines = worst_cases(summarize(suite.cells(), {run.cell.scenario.key: run.records for run in runs}, "accuracy"), "higher")
    assert all(defence in line and attack in line for line, (defence, attack, *_) in zip(lines, rows, strict=True))
    assert "30% (faint-backdoor)" in lines[0]
    assert "90% (backdoor)" in lines[1]


@pytest.mark.parametrize(("start", "marked"), [(8, [False, False]), (9, [False, True])])
def test_an_attack_that_begins_after_the_run_has_a_caveat(start, marked):
    attack = {"name": "backdoor", "start": start}
    suite = Suite(title="T", base={"rounds": 8, "problem": "digits"}, strategies=["krum"], attacks=[attack], byzantine=[0, 2])
    assert [bool(caveats_of(cell.scenario, None, [])) for cell in suite.cells()] == marked


@pytest.mark.parametrize(("byzantine", "warnings"), [([0, 3], 1), ([0, 3, 4], 0)])
def test_parts_of_a_trigger_that_nobody_trains_get_a_warning(byzantine, warnings):
    attack = {"name": "distributed-backdoor", "size": 4, "parts": 4}
    suite = Suite(title="T", base={"problem": "digits"}, strategies=["krum"], attacks=[attack], byzantine=byzantine)
    assert len(unused_settings(cell.scenario for cell in suite.cells())) == warnings


def test_the_chart_of_the_success_marks_where_each_attack_begins_and_ends():
    attacks = [{"name": "neurotoxin", "start": 3, "stop": 5}, "backdoor"]
    suite = Suite(title="T", base={"rounds": 8, "problem": "digits"}, strategies=["krum"], attacks=attacks, byzantine=[2])
    records = [{"round": t, "accuracy": 0.9, "backdoor": t / 10} for t in range(9)]
    section = Section(
        "t", "T", suite.cells(), [Run(cell, records, {}) for cell in suite.cells()], {}, "accuracy", "higher", 12, {}
    )
    (block,) = against_rounds(section.by("backdoor"), "backdoor")
    assert [[round_ for round_, _ in chart.marks] for chart in block.charts] == [[3, 5], []]
