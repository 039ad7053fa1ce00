"""The live page: what its server gives away, and a real browser that follows a run which goes on."""

from __future__ import annotations

import http.client
import json
import shutil
import subprocess
import sys
from pathlib import Path
from threading import Event, Thread

import pytest
from flwr.app import ArrayRecord, MetricRecord

from flwr_robustcomp import QSGD, NormThreshold, to_arrays
from flwr_robustcomp.checkpoints import roll_back
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.observers.watch.server import WatchServer
from flwr_robustcomp.observers.watch.watched import Watched
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.report import report
from flwr_robustcomp.strategies import RoundReport
from flwr_robustcomp.wire.flower import assume_identity
from tests.checkpoints.kit import APP, NODES, START
from tests.checkpoints.two_lines import Killed, start
from tests.observers.watch.serving import serving
from tests.simulations.kit import until
from tests.support.browser import HAS_AXE, barriers, chromium, needs_browser, show

_CHARTS = "figure .chart:not(.next) svg"


def _get(server: WatchServer, path: str, host: str | None = None) -> tuple[int, str, http.client.HTTPMessage]:
    connection = http.client.HTTPConnection("127.0.0.1", server.server_port, timeout=10)
    connection.request("GET", path, headers={} if host is None else {"Host": host})
    answer = connection.getresponse()
    found = answer.status, answer.read().decode(), answer.headers
    connection.close()
    return found


def test_the_server_gives_the_state_and_nothing_else(tmp_path: Path) -> None:
    Recorder(tmp_path)(RoundReport(1, kept=(2**64 - 1,), trimmed={2**63 + 1: 30.0}, threshold=1.5))
    (tmp_path / "secret.txt").write_text("secret")
    with serving(tmp_path) as server:
        status, text, headers = _get(server, "/state.json")
        state = json.loads(text)
        assert (status, state["progress"], state["status"], state["planned"]) == (200, "round 1", "ended", None)
        assert state["nodes"][0][0] == str(2**63 + 1)  # as text: a browser's integers end at 2^53
        assert "default-src 'none'" in headers["Content-Security-Policy"]
        assert _get(server, f"/state.json?seen={state['version']}")[:2] == (200, "null")
        for path in ("/secret.txt", "/../secret.txt", "/page/../../secret.txt", "//etc/passwd"):
            assert _get(server, path)[0] == 404
        assert _get(server, "/state.json", host=f"localhost:{server.server_port}")[0] == 200
        assert _get(server, "/state.json", host="evil.example")[0] == 404
        with pytest.raises(ConfigurationError, match=r"port must be free on 127\.0\.0\.1"):
            WatchServer(Watched(tmp_path), port=server.server_port)


class Run(Thread):
    """A run that stops in the evaluation of some rounds until it is told to go on."""

    def __init__(self, folder: Path, stops: dict[int, Event]) -> None:
        super().__init__()
        self._stops = stops
        self._strategy = NormThreshold(compressor=QSGD(levels=2), trim=1, on_round=Recorder(folder, name="<b>ward</b>"))

    def evaluate(self, server_round: int, arrays: ArrayRecord) -> MetricRecord:
        """Return an accuracy that says the round."""
        if server_round in self._stops:
            assert self._stops[server_round].wait(60)
        return MetricRecord({"accuracy": server_round / 10})

    def run(self) -> None:
        """Run six rounds."""
        assume_identity(1)
        with InProcessGrid(APP, NODES) as grid:
            self._strategy.start(grid, to_arrays(START), num_rounds=6, evaluate_fn=self.evaluate)


def in_browser(test):
    return pytest.mark.processes(needs_browser(test))


@pytest.fixture(scope="module")
def _browser():
    with chromium() as page:
        yield page.context.browser


@pytest.fixture
def page(_browser):
    with _browser.new_page() as page:
        # The page asks once a second, which would be most of a test's time.
        page.add_init_script("(wait => window.setTimeout = (then, ms) => wait(then, ms === 1000 ? 100 : ms))(setTimeout)")
        yield page


def shows(page, selector: str, text: str) -> bool:
    return until(lambda: any(text in element.text_content() for element in page.locator(f"{selector}:visible").all()))


@in_browser
def test_a_browser_follows_a_run_that_goes_on(page, tmp_path: Path) -> None:
    stops = {3: Event(), 6: Event()}
    run = Run(tmp_path, stops)
    run.start()
    try:
        with serving(tmp_path) as server:
            log = show(page, server.url, width=1280)
            assert shows(page, ".progress", "round 3 of 6, accuracy 20.0%"), "the round before its evaluation"
            assert shows(page, "h1", "<b>ward</b>"), "a name is text"
            assert until(lambda: page.locator(_CHARTS).count() == page.locator("figure").count() >= 5)
            assert page.inner_text(".status") == "running" and "diverge" not in page.inner_text("main")
            stops[3].set()
            assert shows(page, ".progress", "round 6 of 6, accuracy 50.0%")
            stops[6].set()
            assert shows(page, ".progress", "round 6 of 6, accuracy 60.0%") and shows(page, ".status", "finished")
            assert shows(page, "#answers", "times less than dense")
            assert not HAS_AXE or barriers(page) == []
            assert log.complaints == []
            assert [url for url in log.requests if not url.startswith((server.url, "data:"))] == []
    finally:
        for stop in stops.values():
            stop.set()
        run.join()


def train(folder: Path, rounds: int, *, dies_in: int | None = None) -> None:
    """Run an app with checkpoints and a record. It evaluates in every fifth round, and has an accuracy that says which."""

    def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord | None:
        if server_round == dies_in:
            raise Killed
        return None if server_round % 5 else MetricRecord({"accuracy": 0.1 + server_round / 20})

    start(folder / "checkpoints", rounds, on_round=Recorder(folder / "records", name="ward"), evaluate=evaluate, keep=8)


@pytest.fixture(scope="module")
def _trained(tmp_path_factory) -> Path:
    train(folder := tmp_path_factory.mktemp("trained"), 12)
    return folder


@pytest.fixture
def folder(_trained: Path, tmp_path: Path) -> Path:
    """A copy of the checkpoints and records of twelve rounds."""
    return shutil.copytree(_trained, tmp_path / "copy")


def curves(page) -> list[int]:
    """Return the number of points in each line of the first chart."""
    paths = "[...document.querySelector('figure .chart').querySelectorAll('.mark-line path')]"
    return page.evaluate(f"{paths}.map(path => path.getAttribute('d').split('L').length)")


@in_browser
def test_both_pages_show_the_last_figure_of_a_run_that_seldom_evaluates_and_charts_fit(page, folder: Path) -> None:
    with serving(folder / "records") as server:
        show(page, server.url, width=1280)
        assert shows(page, ".progress", "round 12 of 12, accuracy 60.0% in round 10") and shows(page, ".status", "finished")
        assert until(lambda: page.locator(_CHARTS).count() == page.locator("figure").count() > 3)
        assert curves(page) == [3] and "diverge" not in page.inner_text("main")
        fit = "all => all.every(svg => Math.abs(svg.clientWidth - svg.closest('.chart').clientWidth) < 2)"
        assert until(lambda: page.locator(_CHARTS).evaluate_all(fit))
        page.evaluate("document.body.style.maxWidth = '1150px'")  # the cards shrink, and the window does not
        assert until(lambda: page.locator(_CHARTS).evaluate_all(fit))
    show(page, report(folder / "records")[0], width=1280)
    assert "finished after round 12 of 12" in page.inner_text("main") and "60" in page.inner_text(".heat td")
    assert curves(page) == [3] and "diverge" not in page.inner_text("main")


@in_browser
def test_abandoned_rounds_are_marked_and_count_nowhere(page, folder: Path) -> None:
    with serving(folder / "records") as server:
        show(page, server.url, width=1280)
        assert shows(page, "#answers", "The best was round 10")
        roll_back(folder / "checkpoints", 8)
        assert shows(page, ".progress", "round 8 of 12, accuracy 35.0%") and shows(page, ".status", "stopped")
        assert shows(page, "#abandoned", "rounds 9 to 12") and shows(page, "#answers", "The best was round 5")
        assert shows(page, _CHARTS, "abandoned")
        train(folder, 9)
        assert shows(page, ".progress", "round 9 of 9, accuracy 35.0%") and shows(page, "#abandoned", "rounds 9 to 12")
        assert page.inner_text("h1") == "ward" and not page.is_visible("select")
    show(page, report(folder / "records")[0], width=1280)
    assert page.locator(".heat td").all_inner_texts() == ["35"]
    assert all(text in page.inner_text("main") for text in ("The best was round 5", "from round 12 to round 8", "abandoned"))


@in_browser
def test_an_open_page_follows_a_record_that_is_replaced_resumed_or_deleted(page, folder: Path, capfd) -> None:
    records = folder / "records"
    with serving(records) as server:
        log = show(page, server.url, width=1280)
        assert shows(page, ".progress", "60.0%")
        shutil.copytree(folder / "checkpoints", folder / "backup")
        train(folder, 14)
        assert shows(page, ".progress", "round 14") and shows(page, ".status", "finished")
        rounds = (records / "rounds.jsonl").read_text()
        (records / "rounds.jsonl").write_text(rounds.replace('"accuracy": 0.6', '"accuracy": 0.9'))  # in place, and as long
        assert shows(page, ".progress", "90.0%")
        index = (records / "cells.jsonl").read_text()
        (records / "cells.jsonl").write_text(index.replace('"deployment": "ward"', '"deployment": "wing"'))
        assert shows(page, "h1", "wing") and page.locator("option").all_text_contents()[1:] == ["wing"]

        shutil.rmtree(folder / "checkpoints")
        (folder / "backup").rename(folder / "checkpoints")
        with pytest.raises(Killed):
            train(folder, 20, dies_in=13)
        assert shows(page, ".progress", "round 13 of 20") and shows(page, ".status", "stopped")

        records.rename(folder / "away")
        assert shows(page, "#trouble", "gone")
        assert not page.is_visible("#lost") and not page.is_visible(".status") and not page.inner_text(".progress")
        (folder / "away").rename(records)
        assert shows(page, ".progress", "round 13 of 20") and not page.is_visible("#trouble")
    assert "Traceback" not in capfd.readouterr().err
    assert [complaint for complaint in log.complaints if "ERR_CONNECTION" not in complaint] == []


_WAITS = """
import sys
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.strategies import RoundReport
recorder = Recorder(sys.argv[1])
recorder.run_started(0, 5, None)
recorder(RoundReport(1))
print(flush=True)
input()
"""


@in_browser
def test_a_run_that_is_killed_has_stopped(page, tmp_path: Path) -> None:
    with subprocess.Popen([sys.executable, "-c", _WAITS, tmp_path], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        with serving(tmp_path) as server:
            show(page, server.url, width=1280)
            assert shows(page, ".status", "running")
            process.kill()
            assert shows(page, ".status", "stopped") and shows(page, ".progress", "round 1 of 5")
