"""Adds the plugin to a copy of a plain Flower app, as the README tells a user to."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

__all__ = ["PLUGIN", "Edit", "edit"]

Edit = tuple[str, str, str]
"""A file's name, a text that it has once, and what replaces that."""

PLUGIN: tuple[Edit, ...] = (
    (
        "client_app.py",
        "app = ClientApp()",
        "from flwr_robustcomp import configured_mod\napp = ClientApp(mods=[configured_mod])",
    ),
    ("server_app.py", "import FedAvg\n", "import FedAvg\nfrom flwr_robustcomp import configured_strategy\n"),
    ("server_app.py", "strategy.start(", "configured_strategy(strategy, context.run_config).start("),
)


def edit(app: Path, edits: Iterable[Edit]) -> None:
    """Change the files of an app's package."""
    for name, old, new in edits:
        (file,) = app.glob(f"*/{name}")
        before, after = file.read_text(encoding="utf-8").split(old)
        file.write_text(before + new + after, encoding="utf-8")
