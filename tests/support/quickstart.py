"""The quickstart examples as apps of this process."""

from pathlib import Path
from typing import Any

from benchmarks.apps import folders
from benchmarks.apps.catalogue import APPS

(QUICKSTART,) = (app for app in APPS if app.package == "quickstart")
PLAIN, ROBUST = QUICKSTART.plain, QUICKSTART.robust


def run_in_process(folder: Path, nodes: int, **config: Any) -> None:
    """Run an example on nodes of this process; dashes of config keys are written as underscores."""
    changed = {name.replace("_", "-"): value for name, value in config.items()}
    folders.run_in_process(folder, QUICKSTART.package, nodes=nodes, run_config={"min-nodes": nodes, **changed})
