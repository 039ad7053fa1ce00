"""`robustcomp demo`: run the bundled comparison and write its report."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

import typer

from flwr_robustcomp.cli.compare import compare_command
from flwr_robustcomp.cli.console import QUIET, SET, say, speak
from flwr_robustcomp.cli.examples import shipped
from flwr_robustcomp.cli.origin import requirement
from flwr_robustcomp.errors import ConfigurationError

__all__ = ["demo_command"]

_NEEDS = ("flwr_datasets", "jinja2", "sklearn", "vl_convert")


def demo_command(
    out: Annotated[Path, typer.Option(help="Folder for the report and the record.")] = Path("out/demo"),
    changes: Annotated[list[str] | None, SET] = None,
    quiet: Annotated[bool, QUIET] = False,
) -> None:
    """Train a ResNet under attack with the default defence, FedAvg and two other defences, and write an HTML report."""
    speak(quiet=quiet)
    if not all(map(find_spec, _NEEDS)):
        wanted = requirement("demo") or "PATH_TO_CLONE_OR_WHEEL[demo]"
        raise ConfigurationError(f'the demo needs data and charts: pip install "{wanted}"')
    suite = shipped("examples/demo.toml")
    say(f"Running {suite}")
    compare_command([suite], out=out, jobs=1, changes=changes, quiet=quiet)
