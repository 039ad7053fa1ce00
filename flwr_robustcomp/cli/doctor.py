"""`robustcomp doctor`: report the installed versions, kernels and hardware."""

from __future__ import annotations

import importlib.metadata
import platform
from collections.abc import Iterator

from rich import box
from rich.table import Table

from flwr_robustcomp.cli import console

__all__ = ["doctor_command", "findings", "package_version"]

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
