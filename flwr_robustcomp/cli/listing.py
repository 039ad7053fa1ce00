"""`robustcomp list`, `compressors` and `doctor`: describe this installation and its parts."""

from __future__ import annotations

import importlib.metadata
import inspect
import platform
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated

import typer
from rich import box
from rich.table import Table
from rich.text import Text

from flwr_robustcomp.cli import console
from flwr_robustcomp.cli.console import QUIET, Bar, speak
from flwr_robustcomp.errors import ConfigurationError, require_one_of


def _attacks() -> dict[str, str]:
    from flwr_robustcomp.simulations.attacks import ATTACKS
    from flwr_robustcomp.simulations.scenario.scenario import ATTACK_ALIASES

    return _summaries(ATTACKS.docstrings(), ATTACK_ALIASES)


def _compressors() -> dict[str, str]:
    from flwr_robustcomp.compressors import CHOICES, COMPRESSORS

    return _summaries(COMPRESSORS.docstrings() | CHOICES.docstrings())


def _defences() -> dict[str, str]:
    from flwr_robustcomp.filters import FILTERS
    from flwr_robustcomp.strategies.flower.builtin import FLOWER_STRATEGIES, NEED_CLIENTS
    from flwr_robustcomp.strategies.names import ALIASES, FILTER_RULES
    from flwr_robustcomp.strategies.registry import OURS

    flowers = {name: inspect.getdoc(cls) or "" for name, cls in FLOWER_STRATEGIES.items() if name not in NEED_CLIENTS}
    rules = {name: text for name, text in FILTERS.docstrings().items() if name in FILTER_RULES}
    return _summaries(OURS.docstrings() | flowers | rules, ALIASES)


def _filters() -> dict[str, str]:
    from flwr_robustcomp.filters import FILTERS

    return _summaries(FILTERS.docstrings())


def _problems() -> dict[str, str]:
    from flwr_robustcomp.simulations.problems import PROBLEMS

    return _summaries(PROBLEMS.docstrings())


def _summaries(docstrings: Mapping[str, str], aliases: Mapping[str, Sequence[str]] | None = None) -> dict[str, str]:
    """Return the first line of each docstring, and the further names under which its component is known."""
    lines = {name: text.partition("\n")[0] for name, text in docstrings.items()}
    return lines | {
        name: f"{lines[name]} Also: {', '.join(names)}." for name, names in (aliases or {}).items() if name in lines
    }


KINDS: dict[str, Callable[[], dict[str, str]]] = {
    "attacks": _attacks,
    "compressors": _compressors,
    "defences": _defences,
    "filters": _filters,
    "problems": _problems,
}
"""For each kind of component, a function that returns their summaries by name. Filters are stages of ``robust-compressed``."""

_ALSO = {"rules": "defences", "strategies": "defences"}
"""Alternative names that `robustcomp list` accepts for a kind of component, as {alias: kind}."""


def list_command(
    kind: Annotated[str, typer.Argument(help=f"One of {', '.join(KINDS)}.")],
) -> None:
    """List the attacks, compressors, defences, filters or problems that a simulation file can use."""
    console.end_quickly()
    kind = _ALSO.get(kind, kind)
    require_one_of(KINDS, "kind", kind)
    table = Table(box=box.SIMPLE, show_header=False, padding=(0, 2, 0, 0))
    table.add_column(no_wrap=True)
    for name, summary in sorted(KINDS[kind]().items()):
        table.add_row(name, Text(summary))
    console.out.print(table)


def compressors_command(
    dimension: Annotated[int, typer.Option(help="Length of the test vectors.")] = 100_000,
    markdown: Annotated[Path | None, typer.Option(help="Also write the table there, as Markdown.")] = None,
    quiet: Annotated[bool, QUIET] = False,
) -> None:
    """Measure every compressor: bits, entropy, contraction factor, and speed relative to a memory copy."""
    from flwr_robustcomp.simulations.comparison.compressor_table import COLUMNS, as_markdown, cells, measure
    from flwr_robustcomp.theory.catalogue import CATALOGUE

    speak(quiet=quiet)
    with Bar("compressors", sum(len(entry.configurations) for entry in CATALOGUE.values())) as bar:
        rows = measure(dimension, lambda: bar.advance(1))
    title = f"One vector of d = {dimension:,} float32; MB/s and memory copies"
    table = Table(title=title, title_justify="left", title_style="bold", box=box.SIMPLE, padding=(0, 1, 0, 0))
    for index, name in enumerate(COLUMNS):
        # A wrapped configuration is hard to read and to copy.
        table.add_column(name, justify="right" if index else "left", overflow="fold", no_wrap=not index)
    for row in rows:
        table.add_row(*cells(row))
    console.out.print(table)
    if markdown is not None:
        try:
            markdown.write_text(as_markdown(rows, dimension), encoding="utf-8")
        except OSError as error:
            raise ConfigurationError(f"markdown must be a writable file, got {str(markdown)!r}: {error.strerror}") from error
        console.out.print(f"written to {markdown}", highlight=False, soft_wrap=True)


_PACKAGE = "flwr-robustcomp"

_EXTRAS = {
    "constriction": "speed with QSGD above 127 levels; it has no wheel for ARM Linux",
    "ray": "simulations on Ray: the extra simulation",
    "scikit-learn": "the digits of simulations: the extra simulation",
    "matplotlib": "pictures: the extra simulation",
    "flwr-datasets": "downloads of MNIST and CIFAR-10: the extra data",
    "byzfl": "ByzFL's aggregators: pip install --no-deps scipy byzfl",
}
"""Optional dependencies, each with its purpose and the extra that installs it."""


def package_version(name: str = _PACKAGE) -> str | None:
    """Return a package's version; None if it is not installed."""
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return None


def doctor_command() -> None:
    """Show versions, compiled kernels, threads and GPUs, for troubleshooting and bug reports."""
    table = Table(box=box.SIMPLE, show_header=False, padding=(0, 2, 0, 0))
    for subject, status in findings():
        table.add_row(subject, status)
    console.out.print(table)


def findings() -> Iterator[tuple[str, str]]:
    """Yield the rows of the `robustcomp doctor` table as (subject, status) pairs."""
    import torch

    yield _PACKAGE, package_version() or "not installed: it runs from a folder"
    yield "Python", f"{platform.python_version()} on {platform.system()} {platform.machine()}"
    yield "Flower", _flower()
    yield "kernels", _kernels()
    yield "threads", f"{torch.get_num_threads()} of {console.cores()} cores; OMP_NUM_THREADS or torch.set_num_threads sets them"
    yield "torch", f"{torch.__version__}, {_accelerator()}"
    for name, use in _EXTRAS.items():
        yield name, package_version(name) or f"not installed; for {use}"


def _flower() -> str:
    from flwr_robustcomp.wire.flower.versions import TESTED, flower_version, is_newer_than_tested

    installed = flower_version()
    verdict = "" if installed in TESTED else ", newer than any tested" if is_newer_than_tested(installed) else ", untested"
    return f"{installed}{verdict} (tested: {', '.join(TESTED)})"


def _kernels() -> str:
    from flwr_robustcomp import kernels

    if kernels.available() == (kernels.NUMPY,):
        return "numpy: the same results, slower; python -m flwr_robustcomp.kernels compiles them where gcc or clang is there"
    others = ", ".join(name for name in kernels.available() if name != kernels.in_use())
    return f"{kernels.in_use()} (also here: {others})"


def _accelerator() -> str:
    import torch

    if torch.cuda.is_available():
        return ", ".join(torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count()))
    return "Apple's GPU" if torch.backends.mps.is_available() else "no GPU"
