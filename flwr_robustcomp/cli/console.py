"""Options, output, error handling and progress for all commands."""

from __future__ import annotations

import atexit
import codecs
import gc
import io
import logging
import os
import re
import sys
import time
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, Self

import click
import typer
from rich.console import Console
from rich.segment import Segment
from rich.text import Text
from typer.core import TyperCommand

from flwr_robustcomp._internal.user_files import parse_toml, user_path
from flwr_robustcomp.errors import ConfigurationError, in_words, printable, require, user_place

if TYPE_CHECKING:
    from flwr_robustcomp.observers.records.record import RoundRecord
    from flwr_robustcomp.simulations.runs.sweep import Finished
    from flwr_robustcomp.simulations.scenario import Scenario


_HANDLER = "robustcomp.substitute"
_SUBSTITUTES = {
    "\N{DAGGER}": "!",
    "\N{PLUS-MINUS SIGN}": "+/-",
    "\N{MULTIPLICATION SIGN}": "x",
    "\N{EN DASH}": "-",
    "\N{MIDDLE DOT}": "-",
    "\N{LESS-THAN OR EQUAL TO}": "<=",
    "\N{GREATER-THAN OR EQUAL TO}": ">=",
    "\N{HORIZONTAL ELLIPSIS}": "...",
}


def substitute_missing_characters() -> None:
    """Make stdout and stderr write ASCII for the symbols that they cannot encode, and escape any other such character."""
    codecs.register_error(_HANDLER, _substitute)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors=_HANDLER)


def _substitute(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    return "".join(map(_in_ascii, error.object[error.start : error.end])), error.end


def _in_ascii(character: str) -> str:
    if unicodedata.category(character) == "Zs":
        return " "
    if unicodedata.name(character, "").startswith("BOX DRAWINGS"):  # the trees of a strategy's summary
        return "-"
    return _SUBSTITUTES.get(character, ascii(character)[1:-1])


BOARD = typer.Option("--tensorboard", help="Folder for TensorBoard's curves as well.")
SET = typer.Option("--set", help="KEY=VALUE in the place of the file's, such as rounds=3 or strategy.trim=2; repeatable.")
DRY_RUN = typer.Option("--dry-run", help="Check everything, say what would run, and run nothing.")
QUIET = typer.Option("-q", "--quiet", help="Print errors only.")
VERBOSE = typer.Option("-v", "--verbose", help="Also print a line for every finished run.")
"""The ``--verbose`` option. Like the other options here, it is shared by commands that run simulations or write files."""

CONFIGURATION, FAILED, INTERRUPTED = 2, 1, 130
"""Exit statuses for an invalid setting, a failed run, and Ctrl-C."""

_KEPT = 990
"""A long error line keeps so many characters of its start, which names the field, and of its end, which has the remedy."""

_LOG_SECONDS = 5.0
"""Seconds between progress lines when the output is not a terminal and cannot show a bar."""


class _PlainConsole(Console):
    """A rich console that ignores markup, because strings hold users' labels and paths. Use `Text` objects for style.

    Control characters are printed as text, whatever object holds them.
    """

    def render_str(self, text: str, **options: Any) -> Text:
        options.update(markup=False, emoji=False, highlight=False)
        return super().render_str(_escaped(text), **options)  # before a table measures it

    def render(self, *args: Any, **options: Any) -> Iterable[Segment]:
        for segment in super().render(*args, **options):
            yield segment if segment.control else segment._replace(text=_escaped(segment.text))


def _escaped(text: str) -> str:
    return "\n".join(printable(line, len(line)) for line in text.split("\n"))


out = _PlainConsole()
if not out.is_terminal:  # a file or a pipe has no width, and tables folded to 80 columns are hard to read
    out = _PlainConsole(width=140)
_err = _PlainConsole(stderr=True)


class Command(TyperCommand):
    """A command that expands ``~`` in path arguments, and replaces characters that its output cannot encode."""

    def invoke(self, ctx: Any) -> Any:
        """Expand ``~`` in path arguments, make the output replace what it cannot encode, and run the command."""
        for param in self.params:
            if param.type.name in ("path", "file", "directory") and param.name and (value := ctx.params.get(param.name)):
                ctx.params[param.name] = list(map(user_path, value)) if isinstance(value, list | tuple) else user_path(value)
        substitute_missing_characters()
        return super().invoke(ctx)


def at_least(least: int) -> Callable[..., int | None]:
    """Return an option's callback that refuses a smaller count while the arguments are parsed, before any work."""

    def check(param: typer.CallbackParam, value: int | None) -> int | None:
        require(value is None or value >= least, param.opts[0].lstrip("-"), value, f"at least {least}")
        return value

    return check


def say(*lines: str) -> None:
    """Print each string as one line, unwrapped."""
    for line in lines:
        out.print(printable(line, len(line)), soft_wrap=True)


def fail(line: str, status: int) -> NoReturn:
    """Print an error line to stderr and exit with this status."""
    if len(line) > 2 * _KEPT:
        line = f"{line[:_KEPT]} ... {line[-_KEPT:]}"
    # Not through rich, which would wrap the line and colour its quotes.
    print(f"robustcomp: {printable(line, len(line))}", file=sys.stderr)
    sys.exit(status)


def speak(*, quiet: bool, verbose: bool = False) -> None:
    """Set the verbosity of the running command; it is reset when the command ends."""
    if quiet and verbose:
        raise ConfigurationError("quiet must be left out with --verbose, got both")
    out.quiet = _err.quiet = quiet
    if verbose:
        logging.getLogger("flwr").setLevel(logging.INFO)
    if context := click.get_current_context(silent=True):  # None if the command is called as a function
        context.call_on_close(_speak_again)


def end_quickly() -> None:
    """Spare the process its collection of cycles at exit. Only for a command that runs no user's code, and closes its files."""
    atexit.register(gc.freeze)


def import_from_here() -> None:
    """Make modules in the current folder importable, as ``python -m`` does; installed packages take precedence."""
    if (here := str(Path.cwd())) not in sys.path:
        sys.path.append(here)


def _speak_again() -> None:
    out.quiet = _err.quiet = False


def telling(name: Callable[[Scenario], str], *, verbose: bool) -> Finished:
    """Return a callback that prints each finished run's name and final metric; it prints nothing unless ``verbose``."""
    from flwr_robustcomp.observers.records.record import format_metric

    def finished(scenario: Scenario, record: RoundRecord) -> None:
        from flwr_robustcomp.simulations.scenario.setup import metric_of

        if verbose:
            metric = metric_of(scenario)
            say(f"{name(scenario)}: {metric} {format_metric(metric, number(record.get(metric)))}")

    return finished


def cores() -> int:
    """Return the number of cores that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def number(value: float | None) -> float:
    """Return a recorded value as a float; None, which stands for a non-finite value in JSON, becomes infinity."""
    return float("inf") if value is None else float(value)


@contextmanager
def checking() -> Iterator[None]:
    """Report an exception of the user's code as a `ConfigurationError`, in a block that builds and tries a run's parts."""
    try:
        yield
    except ConfigurationError:
        raise
    except Exception as error:
        if user_place(error) is None:
            raise
        raise ConfigurationError(f"your code raised {in_words(error)}") from error


@contextmanager
def interruptible(folder: Path, *, resumes: bool = False) -> Iterator[None]:
    """Turn Ctrl-C inside the block into an exit message that says where in ``folder`` the finished rounds are recorded.

    With ``resumes``, the message adds that the same command resumes the work.
    """
    from flwr_robustcomp.observers.records.curves import ROUNDS_FILE

    try:
        yield
    except KeyboardInterrupt:
        hint = "; the same command resumes" if resumes else ""
        fail(f"interrupted; the rounds so far are in {folder / ROUNDS_FILE}{hint}", INTERRUPTED)


class Bar:
    """A progress bar that stays hidden until first advanced, so that an early configuration error is printed without a bar."""

    def __init__(self, text: str, total: int) -> None:
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskProgressColumn, TextColumn, TimeRemainingColumn

        columns = (
            TextColumn("{task.description}", markup=False),
            BarColumn(),
            TaskProgressColumn(),
            MofNCompleteColumn(),
            TimeRemainingColumn(),
        )
        # Bind the stream now, so that the bar is still drawn while an app's output is redirected.
        self._progress = Progress(*columns, console=_PlainConsole(file=sys.stderr, quiet=_err.quiet))
        self._task = self._progress.add_task(printable(text), total=total)
        self._logged = time.monotonic()

    def __enter__(self) -> Self:
        """Return self."""
        return self

    def __exit__(self, *exc: object) -> None:
        """Stop the bar."""
        if self._progress.live.is_started:  # stopping one that never appeared prints an empty line
            self._progress.stop()

    def advance(self, rounds: int, *, total: int | None = None, text: str | None = None) -> None:
        """Advance the bar by ``rounds``, and optionally change its total or its text."""
        self._progress.start()
        self._progress.update(self._task, advance=rounds, total=total, description=text and printable(text))
        if not _err.is_interactive and time.monotonic() - self._logged >= _LOG_SECONDS:
            self._logged = time.monotonic()
            (task,) = self._progress.tasks
            _err.print(f"{task.description}: {task.percentage:.0f}% ({task.completed}/{task.total})", soft_wrap=True)


def assignments(option: str, given: Sequence[str]) -> dict[str, Any]:
    """Parse the values of a repeated KEY=VALUE option into a dict.

    Raises
    ------
    ConfigurationError
        If an item is not KEY=VALUE, or its value is not TOML. The message names the option.

    Examples
    --------
    >>> from flwr_robustcomp.cli.console import assignments
    >>> assignments("set", ["rounds=3", "attack=sign-flip"])
    {'rounds': 3, 'attack': 'sign-flip'}
    """
    values = {}
    for item in given:
        key, sign, value = item.partition("=")
        if not sign or not key.strip():
            raise ConfigurationError(f"{option} must be KEY=VALUE, got {item!r}")
        values[key.strip()] = toml_value(option, value)
    return values


def toml_value(field: str, text: str) -> Any:
    """Parse a TOML value; a bare word, such as a name or a path, is read as a string. ``field`` names the option in errors."""
    try:
        return parse_toml(f"value = {text}")["value"]
    except ValueError as error:
        if re.fullmatch(r"[\w.:+~/\\-][^=\n]*", text.strip()):
            return text.strip()
        raise ConfigurationError(f"{field} must be a TOML value, got {printable(text, 80)!r}: {error}") from error
