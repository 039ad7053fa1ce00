"""The apps, their data and the recipes that both benchmarks use."""

from __future__ import annotations

import importlib
import json
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

RESULTS = Path(__file__).parents[1] / "results"

RECIPES: dict[str, dict[str, Any]] = {
    "fedavg": {},
    "default": {},
}
"""The robustcomp table of each recipe; "fedavg" is the app without the plugin."""


def table_of(recipe: str) -> dict[str, Any]:
    """Return a recipe as keys of a run config."""
    return {f"robustcomp.{key}": value for key, value in RECIPES[recipe].items()}


@dataclass(frozen=True)
class App:
    """An app's folder and package, the data set that it is measured on, and the learning rate for that."""

    folder: Path
    package: str
    dataset: str
    learning_rate: float

    def module(self, name: str) -> Any:
        """Import one of the app's modules."""
        with mock.patch("sys.path", [str(self.folder), *sys.path]):
            return importlib.import_module(f"{self.package}.{name}")

    def run_config(self, data: Path, recipe: str) -> dict[str, Any]:
        """Return the app's defaults with its data set and a recipe."""
        if not (dataset := data.resolve() / self.dataset).is_dir():
            raise SystemExit(f"--data must hold the folder {self.dataset}, got {data}")
        manifest = tomllib.loads((self.folder / "pyproject.toml").read_text(encoding="utf-8"))
        table = table_of(recipe)
        return {**manifest["tool"]["flwr"]["app"]["config"], "data": str(dataset), "learning-rate": self.learning_rate, **table}


_EXAMPLES = Path(__file__).parents[2] / "examples" / "pretrained"
APPS = {
    "resnet18": App(_EXAMPLES / "resnet18", "resnet_app", "fashion-mnist", 0.003),
    "minilm": App(_EXAMPLES / "minilm", "minilm_app", "banking77", 0.05),
}


def read_runs(file: Path, **fields: object) -> list[dict[str, Any]]:
    """Return the finished runs of a JSON Lines file that have these values."""
    lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
    return [run for run in map(json.loads, lines) if fields.items() <= run.items()]


def append_run(file: Path, run: dict[str, Any]) -> None:
    """Record a finished run."""
    file.parent.mkdir(parents=True, exist_ok=True)
    with file.open("a", encoding="utf-8") as lines:
        lines.write(json.dumps(run) + "\n")
