"""`robustcomp`: argument parsing, progress and error lines, one file a command; the work is done elsewhere."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated

import click
import typer

from flwr_robustcomp.cli.advise import advise_command
from flwr_robustcomp.cli.compare import compare_command
from flwr_robustcomp.cli.compressors import compressors_command
from flwr_robustcomp.cli.console import CONFIGURATION, FAILED, fail
from flwr_robustcomp.cli.doctor import doctor_command, package_version
from flwr_robustcomp.cli.listing import list_command
from flwr_robustcomp.cli.new import new_command
from flwr_robustcomp.cli.report import report_command
from flwr_robustcomp.cli.reproduce import reproduce_command
from flwr_robustcomp.cli.roster import roster_command
from flwr_robustcomp.cli.run import run
from flwr_robustcomp.cli.watch import watch_command
from flwr_robustcomp.errors import ConfigurationError, QuorumError
from flwr_robustcomp.simulations.records.record import RecordError
from flwr_robustcomp.simulations.runs.run import quiet_flower
from flwr_robustcomp.simulations.runs.sweep import SweepError

__all__ = ["app", "main"]

app = typer.Typer(
    help="Byzantine-robust, communication-efficient federated learning: advise, simulate, compare, report, reproduce.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    # Newer versions of click name the nearest command themselves.
    suggest_commands=not hasattr(click.exceptions, "NoSuchCommand"),
)
_COMMANDS: dict[str, tuple[Callable[..., None], str]] = {
    "new": (new_command, "new my-app --framework numpy"),
    "run": (run, "run examples/scenario.toml --set rounds=20"),
    "compare": (compare_command, "compare examples/regression.toml --out out/regression"),
    "report": (report_command, "report out/regression"),
    "watch": (watch_command, "watch out/regression"),
    "roster": (roster_command, "roster records"),
    "reproduce": (reproduce_command, "reproduce figure1 --runs 2"),
    "advise": (advise_command, "advise --nodes 200 --byzantine 20 --compressor l1-sign"),
    "list": (list_command, "list attacks"),
    "compressors": (compressors_command, "compressors --dimension 10000"),
    "doctor": (doctor_command, "doctor"),
}
"""Every command with an example, which its help shows."""

for _name, (_command, _example) in _COMMANDS.items():
    app.command(name=_name, epilog=f"Example: robustcomp {_example}")(_command)


def _print_version(asked: bool) -> None:
    if asked:
        typer.echo(f"robustcomp {package_version() or 'from a folder'}")
        raise typer.Exit


@app.callback()
def _options(
    version: Annotated[
        bool, typer.Option("--version", help="Print the version.", callback=_print_version, is_eager=True)
    ] = False,
) -> None:
    """Take the options that belong to no command."""


def main() -> None:
    """Run the command line; a configuration's fault is one line and exit status 2."""
    try:
        with quiet_flower():
            app(standalone_mode=True)
    except ConfigurationError as error:
        fail(f"error: {error}", CONFIGURATION)
    except (QuorumError, RecordError, SweepError) as error:
        fail(f"error: {error}", FAILED)
    except OSError as error:
        if error.filename is None:
            raise
        # Of a path that was given: a folder that may not be read, or a name that is too long.
        fail(f"error: {str(error.filename)!r} cannot be used: {error.strerror}", CONFIGURATION)
