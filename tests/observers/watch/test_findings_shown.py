"""Findings and stand-ins, from a run's record to the terminal, the live page and the report."""

import json

import pytest
from rich.console import Console

from flwr_robustcomp import RoundReport
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.observers.records.curves import read_curves
from flwr_robustcomp.observers.records.round_record import findings_in
from flwr_robustcomp.observers.watch.answers import accounts_of, view_of
from flwr_robustcomp.observers.watch.terminal import screen
from flwr_robustcomp.observers.watch.watched import Watched
from flwr_robustcomp.simulations.report import report
from flwr_robustcomp.simulations.report.page import findings_table
from flwr_robustcomp.simulations.report.study import read_study
from tests.observers.watch.serving import serving
from tests.simulations.kit import until
from tests.support.browser import chromium, needs_browser, show
from tests.support.sites import BUGS, Sites

NAME = "<i>[red]Ward %s</i>"


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("records")
    sites = Sites({2: BUGS["no training"]}, table={"strategy": {"roster": f"{{partition-2.name = '{NAME}'}}"}}, rounds=4)
    strategy, _ = sites.run(sites.strategy(on_round=Recorder(folder)))
    return folder, strategy.reports[-1].findings


def printed(folder):
    console = Console(width=400)
    with console.capture() as capture:
        console.print(screen(view_of(Watched(folder).latest)))
    return capture.get()


def test_the_record_holds_the_findings_and_the_terminal_shows_each_once(run):
    folder, (finding,) = run
    (records,) = read_curves(folder).values()
    assert findings_in(records) == [finding]
    assert printed(folder).count(finding.seen) == 1 and f"{NAME}, {finding.status}" in printed(folder)


@pytest.mark.slow
def test_the_summary_quotes_one_finding_and_counts_the_others(tmp_path):
    sites = Sites(dict.fromkeys((1, 2), BUGS["input scale"]), sizes=(80,) * 10, rounds=1)
    sites.run(sites.strategy(on_round=Recorder(tmp_path)))
    left_out, warned = report(tmp_path)[1]
    assert "and others" in left_out and warned.count("has looked") == 1 and "2 nodes" in warned


def test_the_report_has_a_row_for_the_finding(run):
    folder, (finding,) = run
    (section,) = read_study(folder).sections
    assert [row[:2] for row in findings_table(section).rows] == [[NAME, finding.status]]


def test_a_trimmed_node_shows_its_finding(run):
    folder, (finding,) = run
    (records,) = read_curves(folder).values()
    records[1]["trimmed"] = [finding.node]
    assert [account.finding for account in accounts_of(records[:2])] == [""]
    assert [account.finding for account in accounts_of(records)] == [finding.status]


def test_a_damaged_finding_costs_only_its_line(run, tmp_path):
    for name in ("cells.jsonl", "rounds.jsonl"):
        (tmp_path / name).write_text((run[0] / name).read_text("utf-8").replace('"broken"', json.dumps(["broken"])), "utf-8")
    watched = Watched(tmp_path)
    assert watched.skipped and view_of(watched.latest).run.progress.startswith("round 4")


@needs_browser
@pytest.mark.processes
def test_both_pages_show_the_finding_with_the_name_as_text(run):
    folder, (finding,) = run
    with serving(folder) as server, chromium() as page:
        for target, table in ((server.url, "#findings"), (report(folder)[0], ".findings")):
            show(page, target, width=1200)
            assert until(page.locator(f"{table} tbody tr").count)
            text = page.locator(table).inner_text()
            assert NAME in text and finding.seen in text and finding.advice in text
            assert not page.locator(f"{table} i").count()


def test_a_stand_in_counts_as_late(tmp_path):
    Recorder(tmp_path)(RoundReport(1, kept=(7, 8), late=(8,), stand_ins=(8,), staleness={8: 1}))
    (late,) = (answer for answer in view_of(Watched(tmp_path).latest).answers if "late" in answer.question)
    assert late.calls and late.text.startswith("8 (") and "stood in" in late.text
