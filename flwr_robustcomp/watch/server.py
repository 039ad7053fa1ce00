"""The live page: a few files, and the state of a run as JSON, served on this machine.

Requests for a foreign host name are refused, or another site's script could read the page through the browser.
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

from flwr_robustcomp.charts.library import library
from flwr_robustcomp.charts.palette import style_sheet
from flwr_robustcomp.charts.specs import CONFIG, specification
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.watch.answers import View, view_of
from flwr_robustcomp.watch.panels import panels_of
from flwr_robustcomp.watch.watched import Watched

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
"""Vega makes functions of its own specifications; nothing is loaded from elsewhere, whatever a record says."""

_HOSTS = "a name or an IPv4 address of this machine"


def state(watched: Watched, key: str | None = None) -> dict[str, Any]:
    """Return what the page shows.

    Parameters
    ----------
    watched : Watched
        The folder.
    key : str, optional
        The run to show; by default the one that had the last round.
    """
    run = watched.runs.get(key or "") or watched.latest
    finished = sum(run.total is not None and run.total in run.rounds for run in watched.runs.values())
    found: dict[str, Any] = {
        "version": watched.version,
        "age": watched.age,
        "folder": watched.folder.name,
        "runs": [{"key": run.key, "name": run.name} for run in watched.runs.values()],
        "finished": finished,
    }
    return found if run is None else found | {"run": run.key, **_shown(view_of(run))}


def _shown(view: View) -> dict[str, Any]:
    panels = list(panels_of(view))
    return {
        "name": view.run.name,
        "progress": view.progress,
        "answers": [{"question": one.question, "text": one.text, "calls": one.calls} for one in view.answers],
        "warnings": view.warnings,
        "nodes": [
            [
                f"{one.name}, Byzantine" if one.byzantine else one.name,
                one.verdict,
                one.trimmed,
                one.rejected.total(),
                one.late,
                None if one.ratio is None else float(f"{one.ratio:.3g}"),
                one.reason,
            ]
            for one in view.accounts
        ],
        "panels": [{"title": panel.title, "spec": specification(panel), "notes": panel.notes} for panel in panels],
    }


class WatchServer(ThreadingHTTPServer):
    """Serves the live page of a folder.

    Parameters
    ----------
    watched : Watched
        The folder.
    host : str
        The address to listen on. By default only this machine reaches the page, which has no password.
    port : int
        0 for a free one.

    Attributes
    ----------
    url : str
        Of the page.

    Raises
    ------
    ConfigurationError
        If the host is none of this machine's, or the port cannot be had.
    """

    daemon_threads = True
    allow_reuse_address = sys.platform != "win32"  # there it would share a port that is in use

    def __init__(self, watched: Watched, host: str = "127.0.0.1", port: int = 0) -> None:
        require(0 <= port < 2**16, "port", port, "from 0, for a free one, to 65535")
        require(host != "", "host", host, _HOSTS)  # it would stand for all addresses: nobody asks for that by a variable unset
        self._watched, self._lock = watched, Lock()
        self._fixed = {
            "/": ("html", _file("page.html")),
            "/page.js": ("js", _file("page.js")),
            "/page.css": ("css", f"{style_sheet()}\n{_file('page.css')}"),
            "/chart-config.json": ("json", json.dumps(CONFIG)),
        }
        # Another site's page can ask for this one under a name of its own, and its script would then read the answer.
        self.names = {"localhost", "127.0.0.1", host} if host in ("localhost", "127.0.0.1") else None
        try:
            super().__init__((host, port), _Handler)
        except (OSError, TypeError) as error:  # a TypeError for what cannot be a name
            if isinstance(error, TypeError | socket.gaierror) or error.errno == errno.EADDRNOTAVAIL:
                raise ConfigurationError(f"host must be {_HOSTS}, got {host!r}") from error
            raise ConfigurationError(f"port must be free on {host}, got {port}: {error.strerror}") from error
        self.url = f"http://{host}:{self.server_port}/"

    def answer(self, path: str) -> tuple[str, str] | None:
        """Return the type and the text of a path, or None if there is nothing."""
        parts = urlsplit(path)
        if parts.path == "/vega.js":  # made when the first page asks, for it takes seconds
            return "js", library()
        if parts.path != "/state.json":
            return self._fixed.get(parts.path)
        asked = {name: values[0] for name, values in parse_qs(parts.query).items()}
        with self._lock:
            self._watched.update()
            if asked.get("seen") == str(self._watched.version):
                return "json", "null"
            return "json", json.dumps(state(self._watched, asked.get("run")))


class _Handler(BaseHTTPRequestHandler):
    server: WatchServer

    def do_GET(self) -> None:
        """Answer a request."""
        host = (self.headers.get("Host") or "").rsplit(":", 1)[0]
        known = self.server.names is None or host in self.server.names
        found = self.server.answer(self.path) if known else None
        kind, text = found or ("html", "Not found")
        body = text.encode()
        self.send_response(HTTPStatus.OK if found else HTTPStatus.NOT_FOUND)
        self.send_header("Content-Type", f"{_TYPES[kind]}; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Content-Security-Policy", _POLICY)
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Say nothing: the page asks every second."""


def _file(name: str) -> str:
    return resources.files(__package__).joinpath("page", name).read_text(encoding="utf-8")
