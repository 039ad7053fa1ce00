"""The HTTP server of the live page: static files, and a run's state and charts as JSON.

On localhost, requests for another host name are refused, so that another site cannot read the page through DNS rebinding.
"""

from __future__ import annotations

import errno
import itertools
import json
import socket
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import resources
from threading import Lock
from typing import Any
from urllib.parse import parse_qs, urlsplit

from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.observers.charts.canvas import library, style_sheet
from flwr_robustcomp.observers.charts.fates import fates_of, weights_of
from flwr_robustcomp.observers.charts.series import Chart, Series, abandoned_series, axis_of, metric_series, norm_series
from flwr_robustcomp.observers.charts.specs import CONFIG, Panel, specification
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.observers.records.round_record import dense_bytes, finding_rows
from flwr_robustcomp.observers.watch.answers import View, view_of
from flwr_robustcomp.observers.watch.watched import Watched

_GROUPS = ("honest", "byzantine", "kept", "trimmed")
"""The groups of update norms in a record: honest and Byzantine in a simulation, kept and trimmed in a deployment."""

_STATIONS = ("replies", "aggregation", "evaluation")


def panels_of(view: View) -> Iterator[Panel]:
    """Yield each chart for which the run has recorded data."""
    records = view.records
    trained = [record for record in records if record["round"] > 0]
    metric = view.run.metric
    curves = [metric_series(metric, 0, records, metric), *abandoned_series(view.run.abandoned, metric)]
    if any(curve.x for curve in curves):
        chart = _chart("metric", metric.capitalize(), records, curves, metric, percent=metric == "accuracy")
        yield replace(chart, marks=[(mark.round_, mark.label) for mark in view.run.milestones])
    if trained:
        yield _traffic(trained)
    if any(record.get("norms") for record in trained):
        yield _norms(trained)
    if any(record.get("seconds") for record in trained):
        times = [{**record.get("seconds", {}), "round": record["round"]} for record in trained]
        lines = [metric_series(station, look, times, station) for look, station in enumerate(_STATIONS)]
        yield _chart("seconds", "Time of a round by station", trained, lines, "seconds", log=True)
    byzantine = view.run.scenario.byzantine_partitions if view.run.scenario else ()
    if weights := weights_of(records, byzantine, name="weights", title="Weights by round, where 1 is an equal share"):
        yield weights
    if trained:  # the last one, which the page makes as wide as it can
        scenario = view.run.scenario
        attackers = {account.node for account in view.accounts if account.byzantine}
        # A deployment's nodes are not numbered from 0, so only those with excluded updates are shown.
        title = "Nodes by round" if scenario else "Nodes that were left out, by round"
        yield fates_of(records, 0 if scenario is None else scenario.nodes, attackers, title=title)


def _traffic(records: Sequence[RoundRecord]) -> Chart:
    """Chart the cumulative traffic, beside the traffic that dense models would have needed."""
    sent = _summed(record.get("bytes", 0) + (record.get("bytes_sent") or 0) for record in records)
    dense = _summed(map(dense_bytes, records))
    rounds = [record["round"] for record in records]
    lines = [Series("sent", 0, rounds, sent), *([Series("dense", 7, rounds, dense)] if dense[-1] else [])]
    return _chart("traffic", "Traffic so far, both ways", records, lines, "MB")


def _norms(records: Sequence[RoundRecord]) -> Chart:
    """Chart by round the norm threshold, and the min, median and max update norm of each node group, such as honest nodes."""
    series = norm_series(records, {group: group for group in _GROUPS}, threshold_look=7)
    values = [value for line in series for value in (*line.mid, *line.low, *line.high)]
    x, y = axis_of("round", [0, records[-1]["round"]]), axis_of("norm of the update", values, log=True)
    return Chart("norms", "Norms against the threshold", series, x, y)


def _chart(
    name: str,
    title: str,
    records: Sequence[RoundRecord],
    lines: Sequence[Series],
    label: str,
    *,
    log: bool = False,
    percent: bool = False,
) -> Chart:
    series = [line for line in lines if line.x]
    last = max([record["round"] for record in records[-1:]] + [line.x[-1] for line in series])
    values = [value for line in series for value in line.mid]
    return Chart(name, title, series, axis_of("round", [0, last]), axis_of(label, values, log=log, percent=percent))


def _summed(counts: Iterator[int]) -> list[float]:
    return [total / 1e6 for total in itertools.accumulate(counts)]


_TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript", "json": "application/json"}

_POLICY = "; ".join(
    (
        "default-src 'none'",
        "connect-src 'self'",
        "img-src data:",
        "script-src 'self' 'unsafe-eval'",
        "style-src 'self' 'unsafe-inline'",
    )
)
"""The Content-Security-Policy, which blocks all external resources. Vega needs 'unsafe-eval' to compile its expressions."""

_HOSTS = "a name or an IPv4 address of this machine"


def state(watched: Watched, key: str | None = None) -> dict[str, Any]:
    """Return the live page's JSON state for the run ``key``; by default for the run that recorded the latest round."""
    run = watched.runs.get(key or "") or watched.latest
    finished = sum(run.status == "finished" for run in watched.runs.values())
    overview: dict[str, Any] = {
        "version": watched.version,
        "trouble": watched.trouble,
        "age": watched.age,
        "folder": watched.folder.name,
        "runs": [{"key": run.key, "name": run.name} for run in watched.runs.values()],
        "finished": finished,
    }
    return overview if run is None else overview | {"run": run.key, **_shown(view_of(run))}


def _shown(view: View) -> dict[str, Any]:
    panels = list(panels_of(view))
    return {
        "name": view.run.name,
        "progress": view.run.progress,
        "status": view.run.status,
        "round": view.run.round_,
        "planned": view.run.planned,
        "abandoned": [[rounds[0]["round"], rounds[-1]["round"]] for rounds in view.run.abandoned],
        "answers": [{"question": answer.question, "text": answer.text, "calls": answer.calls} for answer in view.answers],
        "findings": finding_rows(view.records),
        "warnings": view.warnings,
        "nodes": [
            [
                f"{account.name}, Byzantine" if account.byzantine else account.name,
                account.finding,
                account.trimmed,
                account.rejected.total(),
                account.late,
                None if account.ratio is None else float(f"{account.ratio:.3g}"),
                account.reasons,
            ]
            for account in view.accounts
        ],
        "panels": [{"title": panel.title, "spec": specification(panel), "notes": panel.notes} for panel in panels],
    }


class WatchServer(ThreadingHTTPServer):
    """An HTTP server for a folder's live page, whose address is in ``url``.

    The page has no password, so by default it listens on localhost only. Port 0 picks a free port. Raises `ConfigurationError`
    if the host is not this machine, or the port is unavailable.
    """

    daemon_threads = True
    allow_reuse_address = sys.platform != "win32"  # there it would share a port that is in use

    def __init__(self, watched: Watched, host: str = "127.0.0.1", port: int = 0) -> None:
        require(0 <= port < 2**16, "port", port, "from 0, for a free one, to 65535")
        require(host != "", "host", host, _HOSTS)  # an unset variable must not open the page on all interfaces
        self._watched, self._lock = watched, Lock()
        self._fixed = {
            "/": ("html", _file("page.html")),
            "/page.js": ("js", _file("page.js")),
            "/page.css": ("css", f"{style_sheet()}\n{_file('page.css')}"),
            "/chart-config.json": ("json", json.dumps(CONFIG)),
        }
        # The accepted Host headers, against DNS rebinding.
        self.names = {"localhost", "127.0.0.1", host} if host in ("localhost", "127.0.0.1") else None
        try:
            super().__init__((host, port), _Handler)
        except (OSError, TypeError) as error:  # TypeError: an invalid host name
            if isinstance(error, TypeError | socket.gaierror) or error.errno == errno.EADDRNOTAVAIL:
                raise ConfigurationError(f"host must be {_HOSTS}, got {host!r}") from error
            raise ConfigurationError(f"port must be free on {host}, got {port}: {error.strerror}") from error
        self.url = f"http://{host}:{self.server_port}/"

    def answer(self, path: str) -> tuple[str, str] | None:
        """Return the file type ("html", "css", "js" or "json") and body for a URL path; None if the path is unknown."""
        parts = urlsplit(path)
        if parts.path == "/vega.js":  # built on first request, since that takes seconds
            return "js", library()
        if parts.path != "/state.json":
            return self._fixed.get(parts.path)
        asked = {name: values[0] for name, values in parse_qs(parts.query).items()}
        with self._lock:
            self._watched.update()
            if asked.get("seen") == self._watched.version:
                return "json", "null"
            return "json", json.dumps(state(self._watched, asked.get("run")))


class _Handler(BaseHTTPRequestHandler):
    server: WatchServer

    def do_GET(self) -> None:
        """Answer a request."""
        host = (self.headers.get("Host") or "").rsplit(":", 1)[0]
        known = self.server.names is None or host in self.server.names
        response = self.server.answer(self.path) if known else None
        kind, text = response or ("html", "Not found")
        body = text.encode()
        self.send_response(HTTPStatus.OK if response else HTTPStatus.NOT_FOUND)
        self.send_header("Content-Type", f"{_TYPES[kind]}; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Content-Security-Policy", _POLICY)
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Suppress the access log, since the page polls every second."""


def _file(name: str) -> str:
    return resources.files(__package__).joinpath("page", name).read_text(encoding="utf-8")
