"""Run ``pip install`` with a few lines of progress. Its own output goes to a log, whose end is shown if it fails."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

__all__ = ["main", "progress"]

_LAST_LINES = 30


def progress(lines: Iterable[str]) -> Iterator[str]:
    """Turn pip's lines into a dot for every other package that it fetches, and a line for each later phase."""
    yield "Fetching packages "
    fetched = 0
    for line in lines:
        if line.startswith("Collecting "):
            fetched += 1
            if fetched % 2:
                yield "."
        elif line.startswith("Building wheels for collected packages"):
            yield "\nBuilding the package and its kernels"
        elif line.startswith("Installing collected packages"):
            yield f"\nUnpacking {line.count(',') + 1} packages, which can take a minute"
    yield "\n"


def main(arguments: Sequence[str], log: Path) -> int:
    """Install with these arguments of pip into this Python's environment; return pip's exit status."""
    command = [sys.executable, "-u", "-m", "pip", "install", *arguments]
    started = time.monotonic()
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "encoding": "utf-8", "errors": "replace"}
    with log.open("w", encoding="utf-8", buffering=1) as file, subprocess.Popen(command, **options) as pip:

        def logged_lines() -> Iterator[str]:
            for line in pip.stdout:
                file.write(line)
                yield line

        for text in progress(logged_lines()):
            print(text, end="", flush=True)
    if pip.returncode:
        print(*log.read_text(encoding="utf-8").splitlines()[-_LAST_LINES:], sep="\n", file=sys.stderr)
        print(f"pip failed; {log} has all of its output", file=sys.stderr)
    else:
        print(f"Installed into {sys.prefix} in {time.monotonic() - started:.0f} s")
    return pip.returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:], Path(sys.prefix, "install.log")))
