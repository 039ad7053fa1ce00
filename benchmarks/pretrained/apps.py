"""The apps, their data, and the files of results."""

from __future__ import annotations

import argparse
import importlib
import json
import sys
import tomllib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

RESULTS = Path(__file__).parents[1] / "results"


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

    def run_config(self, data: Path) -> dict[str, Any]:
        """Return the app's defaults with its data set, and without the plugin's settings."""
        if not (dataset := data.resolve() / self.dataset).is_dir():
            raise SystemExit(f"--data must hold the folder {self.dataset}, got {data}")
        manifest = tomllib.loads((self.folder / "pyproject.toml").read_text(encoding="utf-8"))
        defaults = manifest["tool"]["flwr"]["app"]["config"]
        del defaults["robustcomp"]
        return {**defaults, "data": str(dataset), "learning-rate": self.learning_rate}


_EXAMPLES = Path(__file__).parents[2] / "examples" / "pretrained"
APPS = {
    "resnet18": App(_EXAMPLES / "resnet18", "resnet_app", "fashion-mnist", 0.003),
    "minilm": App(_EXAMPLES / "minilm", "minilm_app", "banking77", 0.05),
}


def parse_options(benchmark: str, description: str) -> argparse.Namespace:
    """Read the command line of a benchmark of accuracy."""
    return option_parser(benchmark, description).parse_args()


def option_parser(benchmark: str, description: str) -> argparse.ArgumentParser:
    """Return a parser of the options that all benchmarks of accuracy have."""
    parser = argparse.ArgumentParser(prog=f"python -m benchmarks.pretrained.{benchmark}", description=description)
    parser.add_argument("--data", type=Path, default=Path("data"), help="holds fashion-mnist, banking77 and shakespeare")
    parser.add_argument("--out", type=Path, default=Path(f"out/{benchmark}.jsonl"))
    parser.add_argument("--only", default="", help="a regular expression for APP/SERVER")
    return parser


def read_runs(file: Path, **fields: object) -> list[dict[str, Any]]:
    """Return the finished runs of a JSON Lines file that have these values."""
    text = file.read_text(encoding="utf-8") if file.exists() else ""
    lines = text.split("\n")[:-1]  # another process may be writing the last line
    return [run for run in map(json.loads, lines) if fields.items() <= run.items()]


def run_once(file: Path, case: dict[str, Any], measure: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Return a case's run from the file, and measure it first if the file lacks it."""
    if not read_runs(file, **case):
        append_run(file, case | measure())
    return read_runs(file, **case)[0]


def append_run(file: Path, run: dict[str, Any]) -> None:
    """Record a finished run in a single write, so that processes can share the file."""
    file.parent.mkdir(parents=True, exist_ok=True)
    with file.open("ab", buffering=0) as lines:
        lines.write(json.dumps(run).encode() + b"\n")
