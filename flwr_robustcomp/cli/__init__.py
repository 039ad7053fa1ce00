"""The `robustcomp` command line: one module per command, imported when that command is used."""

from __future__ import annotations

import functools
import importlib
import logging
import os
import pkgutil
import sys
from collections import UserDict
from typing import Annotated, Any, NamedTuple, NoReturn

import click
import typer
from typer.core import TyperGroup

from flwr_robustcomp import __version__
from flwr_robustcomp.cli.console import CONFIGURATION, FAILED, Command, fail
from flwr_robustcomp.errors import ConfigurationError, NodeError, QuorumError, WorkerError, printable, with_place

__all__ = ["app", "main"]


class _Command(NamedTuple):
    function: str
    summary: str
    example: str
    parsing: dict[str, bool] | None = None


_COMMANDS = {
    "trial": _Command("trial:trial_command", "Measure what the plugin does for your own Flower app.", "my-app --nodes 5"),
    "demo": _Command("compare:demo_command", "Compare four strategies under attack, with an HTML report.", ""),
    "new": _Command("new:new_command", "Write a Flower app that uses the plugin.", "my-app --framework numpy"),
    "run": _Command("run:run", "Simulate one scenario.", "examples/scenario.toml --set rounds=20"),
    "compare": _Command(
        "compare:compare_command",
        "Compare strategies, compressors and attacks.",
        "examples/regression.toml --out out/regression",
    ),
    "report": _Command("report:report_command", "Make an HTML report of recorded runs.", "out/regression"),
    "watch": _Command("report:watch_command", "Follow a run in the browser or the terminal.", "out/regression"),
    "supernode": _Command(
        "supernode:supernode_command",
        "Run a SuperNode that imports an app's libraries once.",
        "--superlink 127.0.0.1:8000 --insecure",
        {"allow_extra_args": True, "ignore_unknown_options": True},
    ),
    "roster": _Command("sites:roster_command", "Draft a roster from the sizes that nodes reported.", "records"),
    "rollback": _Command(
        "checkpoints:rollback_command",
        "Set a run back to an earlier round, without a node.",
        "checkpoints --to 19 --without 4711",
    ),
    "sites": _Command("sites:sites_command", "Account for a run, site by site.", "records --out sites.csv"),
    "export": _Command("checkpoints:export_command", "Write a run's model as a file.", "checkpoints model.safetensors --best"),
    "reproduce": _Command("compare:reproduce_command", "Reproduce one of the paper's figures.", "figure1 --runs 2"),
    "advise": _Command(
        "advise:advise_command", "Say which theorems cover a configuration.", "--nodes 200 --byzantine 20 --compressor l1-sign"
    ),
    "list": _Command("listing:list_command", "List attacks, compressors, defences, filters or problems.", "attacks"),
    "compressors": _Command("listing:compressors_command", "Measure every compressor.", "--dimension 10000"),
    "doctor": _Command("listing:doctor_command", "Show versions, compiled kernels, threads and GPUs.", ""),
}


class _LazyCommands(UserDict[str, click.Command]):
    """A command table that holds placeholders, and imports the real command on lookup."""

    def __getitem__(self, name: str) -> click.Command:
        if name not in _COMMANDS:
            return super().__getitem__(name)
        command = _COMMANDS[name]
        function = pkgutil.resolve_name(f"{__name__}.{command.function}")
        single = typer.Typer(add_completion=False)
        epilog = f"Example: robustcomp {name} {command.example}".rstrip()
        single.command(name, cls=Command, epilog=epilog, context_settings=command.parsing)(function)
        return typer.main.get_command(single)


class _LazyGroup(TyperGroup):
    """A command group whose help lists the commands without importing them."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._placeholders = dict(self.commands)
        self.commands = _LazyCommands(self.commands)

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        TyperGroup(commands=self._placeholders, params=self.params, help=self.help).format_help(ctx, formatter)


app = typer.Typer(
    cls=_LazyGroup,
    help="Byzantine-robust, communication-efficient federated learning with Flower.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    # Newer versions of click name the nearest command themselves.
    suggest_commands=not hasattr(click.exceptions, "NoSuchCommand"),
)
for _name, _command in _COMMANDS.items():
    app.command(_name, help=_command.summary)(lambda: None)


_WAITING = "OMP_WAIT_POLICY"
"""By default torch's threads spin while they wait for each other, which on busy cores takes far longer than small work does."""


def _print_version(asked: bool) -> None:
    if asked:
        typer.echo(f"robustcomp {__version__}")
        raise typer.Exit


@app.callback()
def _before_command(
    context: typer.Context,
    version: Annotated[
        bool, typer.Option("--version", help="Print the version.", callback=_print_version, is_eager=True)
    ] = False,
) -> None:
    """Silence Flower's per-round log messages, which would bury the progress bar, and let torch's idle threads sleep."""
    if context.invoked_subcommand == "supernode":  # whose output is Flower's log, and whose environment is the app's
        return
    if _WAITING not in os.environ:
        os.environ[_WAITING] = "PASSIVE"
        context.call_on_close(functools.partial(os.environ.pop, _WAITING, None))
    importlib.import_module("flwr.app")  # which sets the level of its log
    log = logging.getLogger("flwr")
    context.call_on_close(functools.partial(log.setLevel, log.level))
    log.setLevel(logging.ERROR)


def main() -> None:
    """Run the command line. Errors print one line and exit with status 2 (invalid setting) or 1 (failed run)."""
    try:
        app(standalone_mode=True)
    except (ConfigurationError, OSError, RuntimeError) as error:
        _exit_with(error)


def _exit_with(error: Exception) -> NoReturn:
    """Print an expected error as one line and exit; re-raise any other."""
    if isinstance(error, ConfigurationError):
        fail(with_place(f"error: {error}", error), CONFIGURATION)
    if isinstance(error, OSError) and error.filename is not None:
        fail(f"error: {str(error.filename)!r} cannot be used: {error.strerror}", CONFIGURATION)

    from flwr_robustcomp.observers.records.record import RecordError
    from flwr_robustcomp.simulations.runs.sweep import SweepError

    if isinstance(error, NodeError | SweepError):
        for line in error.details.splitlines():
            print(printable(line, 2000), file=sys.stderr)
    if isinstance(error, NodeError | QuorumError | RecordError | SweepError | WorkerError):
        fail(f"error: {error}", FAILED)
    raise error
