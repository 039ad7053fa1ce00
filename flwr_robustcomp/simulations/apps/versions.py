"""The versions of an app that a folder has runs of. A run's key depends on the app's bytes, though a comment is no edit."""

from __future__ import annotations

from pathlib import Path

from flwr_robustcomp.observers.records.curves import read_cells
from flwr_robustcomp.observers.records.record import Recorder, read_records
from flwr_robustcomp.simulations.apps.folder import CONTENTS
from flwr_robustcomp.simulations.scenario.suite import Suite

__all__ = ["APPS_FILE", "with_recorded_app"]

APPS_FILE = "apps.jsonl"
"""Gives the digest of an app's ``content`` the ``digest`` of the bytes with which it first ran in the folder."""


def with_recorded_app(suite: Suite, out: Path, *, record: bool = True) -> Suite:
    """Give a resolved suite's app the digest that the same content has in ``out``, or else ``record`` its own there."""
    app = suite.base.get("app")
    if not isinstance(app, dict) or app.get("digest") not in CONTENTS:
        return suite
    content = CONTENTS[app["digest"]]
    versions = [line.get("digest") for line in read_records(out / APPS_FILE) if line.get("content") == content]
    has_runs = any(line.scenario.get("app") == app for line in read_cells(out))  # which the file may not list
    if versions and not has_runs:
        return suite.model_copy(update={"base": suite.base | {"app": app | {"digest": str(versions[0])}}})
    if record and not versions:
        with Recorder(out / APPS_FILE) as recorder:
            recorder({"content": content, "digest": app["digest"]})
    return suite
