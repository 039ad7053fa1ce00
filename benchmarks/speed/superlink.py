"""A large model in a real deployment: a SuperLink and SuperNodes with TLS on the loopback interface, dense and packed."""

from __future__ import annotations

import json
import re
import statistics
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from benchmarks.harness.report import Section, Table, Target, megabytes, times
from benchmarks.harness.run_config import ConfigValue
from benchmarks.harness.tcp_counter import TcpCounter
from benchmarks.harness.usage import Usage
from flwr_robustcomp.clients.state.folder import SETTING
from tests.deployment.deployment import Deployment, wait_for

__all__ = ["measure"]

_APP = Path(__file__).with_name("superlink_app")
_NODES, _ROUNDS = 3, 3
_ROW = 25_000
"""Coordinates that a row of each of the app's ten matrices has together."""

_PROCESSES = {
    "flower-superlink": "SuperLink",
    "flwr-serverapp": "ServerApp",
    "flower-supernode": "SuperNode",
    "flwr-clientapp": "ClientApp",
}
_PER_NODE = ("flower-supernode", "flwr-clientapp")
_COMPLETE = re.compile(rf"aggregate_train: (?:Received {_NODES} results and 0 failures|kept {_NODES}, trimmed 0, rejected 0 )")
"""What Flower's strategy and ours log of a round in which every node replied."""

_SPARE = 3 << 19
"""KiB of memory that are left to the machine's other work; a run that needs them is ended."""

_PATIENCE = 7200.0
"""Seconds after which a run is given up."""


@dataclass(frozen=True)
class _Sample:
    """What had been used by a moment of the machine's monotonic clock: bytes of all nodes, processor time by command."""

    moment: float
    down: int
    up: int
    seconds: dict[str, float]


@dataclass(frozen=True)
class _Case:
    """What a run took.

    Attributes
    ----------
    ends : list of _Sample
        The moment before the first round, and the end of each.
    peaks : dict of str to int
        The largest resident set of a process of each command, in bytes.
    """

    ends: list[_Sample]
    peaks: dict[str, int]

    @property
    def rounds(self) -> list[float]:
        """How long each round took, in seconds."""
        return [after.moment - before.moment for before, after in pairwise(self.ends)]

    def traffic(self, direction: str) -> list[float]:
        """Bytes of a node in each round."""
        return [(getattr(after, direction) - getattr(before, direction)) / _NODES for before, after in pairwise(self.ends)]

    def processor(self, command: str) -> float:
        """Processor time of a command's processes per round, and per node where each has its own."""
        used = self.ends[-1].seconds[command] - self.ends[0].seconds[command]
        return used / _ROUNDS / (_NODES if command in _PER_NODE else 1)


def _check_memory() -> None:
    """Raise `MemoryError` before the system has to end a process, which might be anybody's."""
    found = re.search(r"^MemAvailable:\s+(\d+) kB", Path("/proc/meminfo").read_text(encoding="ascii"), re.MULTILINE)
    if found is not None and int(found[1]) < _SPARE:
        raise MemoryError(f"the deployment was ended: less than {_SPARE / 2**20:g} GiB of the machine's memory were left")


def _deploy(folder: Path, rows: int, *, packed: bool) -> _Case:
    """Run the app in a deployment of its own; `RuntimeError` if a reply is missing."""
    stamps, samples = folder / "stamps.json", list[_Sample]()
    with Deployment(folder / "deployment") as deployment, ExitStack() as stack:
        names = [f"node-{i}" for i in range(_NODES)]
        deployment.register(*names)
        counters = [stack.enter_context(TcpCounter(deployment.port)) for _ in names]
        files: dict[str, ConfigValue] = {SETTING: str(folder / "state")} if packed else {}
        nodes = [
            deployment.supernode(name, {"partition-id": i, **files}, port=counter.port, home=name)
            for i, (name, counter) in enumerate(zip(names, counters, strict=True))
        ]
        wait_for(lambda: all(node.connected for node in nodes), "the SuperNodes")
        usage = Usage(deployment.processes, _PROCESSES)
        run = deployment.run(_APP, {"packed": packed, "rows": rows, "nodes": _NODES, "rounds": _ROUNDS, "stamps": str(stamps)})

        def over() -> bool:
            _check_memory()
            usage.look()
            down, up = sum(counter.down for counter in counters), sum(counter.up for counter in counters)
            samples.append(_Sample(time.monotonic(), down, up, usage.seconds()))
            return run.process.poll() is not None

        wait_for(over, "the run", _PATIENCE)
        status = deployment.status()
    if status != "finished:completed" or len(_COMPLETE.findall(run.log)) != _ROUNDS:
        raise RuntimeError(f"the run is {status}, or lacks replies:\n{run.log[-3000:]}")
    moments = json.loads(stamps.read_text(encoding="utf-8"))
    return _Case([next(sample for sample in samples if sample.moment >= moment) for moment in moments], usage.peaks)


def _table(cases: dict[str, _Case]) -> Table:
    columns = ("", "first round", "later rounds", "down to a node, first round", "later", "up from a node")
    rows = []
    for name, case in cases.items():
        (first, *later), (first_down, *later_down) = case.rounds, case.traffic("down")
        down = [megabytes(first_down), megabytes(statistics.median(later_down))]
        seconds = [f"{first:,.0f} s", f"{statistics.median(later):,.0f} s"]
        rows.append((name, *seconds, *down, megabytes(statistics.median(case.traffic("up")))))
    return Table("A round", columns, rows)


def _process_table(cases: dict[str, _Case]) -> Table:
    columns = ("", *(f"peak, {name}" for name in cases), *(f"processor time, {name}" for name in cases))
    rows = []
    for command, name in _PROCESSES.items():
        peaks = [f"{case.peaks[command] / 2**30:.2f} GiB" for case in cases.values()]
        rows.append((name, *peaks, *(f"{case.processor(command):,.1f} s" for case in cases.values())))
    return Table("A process, and its processor time in a round", columns, rows)


def measure(quick: bool) -> Section:
    """Measure Flower's FedAvg and the packed form, one after the other."""
    rows = 4 if quick else 4000
    cases = {}
    for name in ("dense", "packed"):
        with tempfile.TemporaryDirectory(prefix="superlink-") as folder:
            cases[name] = _deploy(Path(folder), rows, packed=name == "packed")
    dense, packed = cases.values()
    later = [statistics.median(case.rounds[1:]) for case in cases.values()]
    more = {name: packed.peaks[command] / dense.peaks[command] for command, name in _PROCESSES.items()}
    worst = max(more, key=more.__getitem__)
    return Section(
        "A deployment with a large model",
        f"A SuperLink and {_NODES} SuperNodes with TLS and authentication on the loopback interface of one machine, "
        f"{_ROUNDS} rounds, d = {rows * _ROW:,} (float32) in ten arrays. Clients move the weights by random numbers in "
        "place of training. *Dense* is Flower's FedAvg. *Packed* is `configured_mod` and the strategy of `Settings` with "
        '`robustcomp.downlink = "replica"`, and `trim = 0`, because three nodes are too few to filter. Its nodes keep their '
        "vectors in files (`robustcomp.state_folder`). Bytes are those on the "
        "SuperNode's sockets, TLS included. A peak is that of the largest resident set of any process of its kind.",
        [_table(cases), _process_table(cases)],
        [
            Target("a later round, packed / dense", "at most 1x", times(later[1] / later[0]), later[1] <= later[0]),
            Target("peak of each process, packed / dense", "at most 1x", f"{times(more[worst])} ({worst})", more[worst] <= 1),
        ],
        [
            "Some seconds of a round do not depend on the model: Flower starts a process for each message, which imports "
            "PyTorch, and all its processes look for messages every three seconds.",
            "Flower sends arrays in pieces of 5 MB, so that a large model needs no option.",
        ],
    )
