"""The live page: what its server gives away, and a real browser that follows a run which goes on."""

from __future__ import annotations

import http.client
import json
from pathlib import Path
from threading import Event, Thread

import pytest
from flwr.app import ArrayRecord, MetricRecord

from flwr_robustcomp import QSGD, NormThreshold, to_arrays
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.observers.watch.server import WatchServer
from flwr_robustcomp.observers.watch.watched import Watched
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies import RoundReport
from flwr_robustcomp.wire.flower import assume_identity
from tests.checkpoints.kit import APP, NODES, START
from tests.observers.watch.serving import serving
from tests.simulations.kit import until
from tests.support.browser import HAS_AXE, barriers, chromium, needs_browser, show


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
        assert (status, state["progress"]) == (200, "round 1")
        assert state["nodes"][0][:2] == [str(2**63 + 1), "suspicious"]  # as text: a browser's integers end at 2^53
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


@pytest.mark.processes
@needs_browser
def test_a_browser_follows_a_run_that_goes_on(tmp_path: Path) -> None:
    stops = {3: Event(), 6: Event()}
    run = Run(tmp_path, stops)
    run.start()
    try:
        with serving(tmp_path) as server, chromium() as page:

            def shows(selector: str, text: str) -> bool:
                return until(lambda: text in (page.evaluate(f"document.querySelector({selector!r})?.textContent") or ""))

            log = show(page, server.url, width=1280)
            assert shows(".progress", "round 3, accuracy 20.0%"), "the round before its evaluation"
            assert shows("h1", "<b>ward</b>"), "a name is text"
            stops[3].set()
            assert shows(".progress", "round 6, accuracy 50.0%")
            stops[6].set()
            assert shows(".progress", "round 6, accuracy 60.0%")
            assert until(lambda: page.evaluate("document.querySelectorAll('figure svg').length") == 5)
            assert shows("#answers", "times less than dense")
            assert not HAS_AXE or barriers(page) == []
            assert log.complaints == []
            assert [url for url in log.requests if not url.startswith((server.url, "data:"))] == []
    finally:
        for stop in stops.values():
            stop.set()
        run.join()
