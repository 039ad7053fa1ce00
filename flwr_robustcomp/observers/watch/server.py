"""The HTTP server of the live page: static files, and a run's state as JSON.

On localhost, requests for another host name are refused, so that another site cannot read the page through DNS rebinding.
"""

from __future__ import annotations

import errno
import json
import socket
import sys
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import resources
from threading import Lock
from typing import Any
from urllib.parse import parse_qs, urlsplit

from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.observers.charts.library import library
from flwr_robustcomp.observers.charts.palette import style_sheet
from flwr_robustcomp.observers.charts.specs import CONFIG, specification
from flwr_robustcomp.observers.records.findings import finding_rows
from flwr_robustcomp.observers.watch.answers import View, view_of
from flwr_robustcomp.observers.watch.panels import panels_of
from flwr_robustcomp.observers.watch.watched import Watched

__all__ = ["WatchServer", "state"]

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
