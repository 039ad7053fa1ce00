"""The time that importing the plugin adds to a process. Flower starts a ClientApp's process for each message."""

from __future__ import annotations

import subprocess
import sys

from benchmarks.harness.report import Section, Table, spread

__all__ = ["measure"]

_SIDES = {
    "client": ("import flwr.clientapp", "from flwr_robustcomp import configured_mod"),
    "server": ("import flwr.serverapp.strategy, torch", "from flwr_robustcomp import configured_strategy"),
}

_SCRIPT = """
import sys, time
for statement in sys.argv[1:]:
    start = time.process_time()
    exec(statement)
    print(time.process_time() - start)
"""


def _seconds(statements: tuple[str, ...]) -> list[float]:
    printed = subprocess.check_output([sys.executable, "-c", _SCRIPT, *statements], text=True)
    return [float(line) for line in printed.split()]


def measure(quick: bool) -> Section:
    """Time each side's imports in new processes."""
    repetitions = 1 if quick else 5
    rows = []
    for side, statements in _SIDES.items():
        _seconds(statements)  # writes the bytecode
        dependencies, plugin = zip(*(_seconds(statements) for _ in range(repetitions)), strict=True)
        rows.append((side, spread(dependencies), spread(plugin)))
    table = Table("Imports", ("side", "Flower, and torch on the server", "the plugin"), rows)
    return Section("Import time", f"Processor time, as the median and range of {repetitions} processes.", [table])
