"""Run the same federations on two versions of the package, and compare their models, messages and reports exactly.

The exit status is 1 if anything differs or a row fails.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from flwr_robustcomp.kernels.build import LIBRARY
from flwr_robustcomp.kernels.library import NUMPY, VARIABLE, in_use
from scripts.guard.comparison import KINDS, differences

ROOT = Path(__file__).parents[2]

_PACKAGE = "flwr_robustcomp"
_KERNELS = Path(_PACKAGE, "kernels")

Rows = dict[str, dict[str, Any]]


class GuardError(Exception):
    """A version could not be run."""


def traces_of(version: str, rows: Sequence[str]) -> Rows:
    """Run the rows in a process of their own, on a copy of the package from a commit or a folder."""
    with tempfile.TemporaryDirectory(prefix="guard-") as name:
        folder = Path(name)
        _copy_package(version, folder)
        _provide_kernels(folder)
        _python(folder, "scripts.guard.rows", "traces.json", *rows)
        return json.loads((folder / "traces.json").read_text(encoding="utf-8"))


def _copy_package(version: str, folder: Path) -> None:
    if Path(version, _PACKAGE).is_dir():
        shutil.copytree(Path(version, _PACKAGE), folder / _PACKAGE)
        return
    archive = folder / "package.zip"
    command = ["git", "archive", f"--output={archive}", "--end-of-options", version, _PACKAGE]
    if subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode:
        raise GuardError(f"A version must be a commit or a folder with {_PACKAGE}, got {version!r}")
    shutil.unpack_archive(archive, folder)


def _provide_kernels(folder: Path) -> None:
    """Give a copy this clone's compiled kernels, or compile its own if their sources differ."""
    library = ROOT / _KERNELS / LIBRARY
    if not library.exists():
        return
    if _kernel_sources(folder) == _kernel_sources(ROOT):
        shutil.copy(library, folder / _KERNELS)
    else:
        _python(folder, f"{_PACKAGE}.kernels", kernels=NUMPY)  # the only ones that it has so far


def _kernel_sources(tree: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in (tree / _KERNELS).glob("*.[ch]")}


def _python(folder: Path, module: str, *arguments: str, kernels: str | None = None) -> None:
    """Run a module in a folder, whose copy of the package then comes first on the path."""
    environment = os.environ | {
        "PYTHONPATH": os.pathsep.join([str(folder), str(ROOT)]),
        "PYTHONHASHSEED": "0",
        "OMP_NUM_THREADS": "1",
        "MKL_NUM_THREADS": "1",
        "OPENBLAS_NUM_THREADS": "1",
        "FLWR_HOME": str(folder / "home"),
        "FLWR_TELEMETRY_ENABLED": "0",
        VARIABLE: kernels or in_use(),
    }
    command = [sys.executable, "-m", module, *arguments]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise GuardError(done.stderr.strip() or f"{module} ended with status {done.returncode}")


def report(before: Rows, after: Rows, most: int = 1) -> bool:
    """Print the first ``most`` differences of each kind in each row; return whether all rows ran and agree."""
    changed: set[str] = set()
    failed = []
    for row in before:
        by_kind = differences(before[row]["rounds"], after[row]["rounds"])
        failures = {side: rows[row]["failure"] for side, rows in [("base", before), ("other", after)] if rows[row]["failure"]}
        print(f"{row:<16}", "FAILS" if failures else "DIFFERS" if by_kind else "same")
        for kind, found in by_kind.items():
            print(f"    {kind} ({len(found)} in all)", *found[:most], sep="\n        ")
        for side, failure in failures.items():
            print(f"    on the {side} version", textwrap.indent(failure.rstrip(), " " * 8), sep="\n")
        changed.update(by_kind)
        if failures:
            failed.append(row)
    print("Same:", ", ".join(kind for kind in KINDS if kind not in changed) or "nothing")
    print("Changed:", ", ".join(kind for kind in KINDS if kind in changed) or "nothing")
    if failed:
        print("Failed:", ", ".join(failed))
    return not changed and not failed


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m scripts.guard", description=__doc__)
    parser.add_argument("base", nargs="?", default="HEAD", help="a commit, or the folder of a clone (default: HEAD)")
    parser.add_argument("other", nargs="?", default=str(ROOT), help="the same (default: the working tree)")
    parser.add_argument("--rows", nargs="+", default=[], metavar="ROW", help="run only these rows")
    parser.add_argument("--show", type=int, default=1, metavar="N", help="differences to print per row and kind (default: 1)")
    options = parser.parse_args(argv)
    print(f"{options.base} -> {options.other}, with the kernels {in_use()!r}", flush=True)
    try:
        with ThreadPoolExecutor(2) as pool:
            before, after = pool.map(lambda version: traces_of(version, options.rows), [options.base, options.other])
    except GuardError as error:
        print(error, file=sys.stderr)
        return 2
    return 0 if report(before, after, options.show) else 1


if __name__ == "__main__":
    sys.exit(main())
