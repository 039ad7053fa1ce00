"""A large and a small app on a SuperLink and SuperNodes with TLS on the loopback interface, plain and with the plugin."""

from __future__ import annotations

import re
import shutil
import statistics
import tempfile
import time
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import pairwise, product
from pathlib import Path

from benchmarks.harness.deployment.superlink import SUPERNODES, Deployment, wait_for
from benchmarks.harness.report import Section, Table, megabytes
from benchmarks.harness.run_config import ConfigValue
from benchmarks.harness.tcp_counter import TcpCounter
from benchmarks.harness.two_lines import PLUGIN, edit
from benchmarks.harness.usage import Usage

__all__ = ["gpt2", "sklearn"]

_GPT2 = Path(__file__).with_name("gpt2_app")
_SKLEARN = Path(__file__).parents[2] / "examples" / "apps" / "sklearn" / "plain"
_NODES = 3

_STAMP = """def global_evaluate(server_round, arrays):
    import time

    with open({file!r}, "a") as stamps:
        print(time.monotonic(), file=stamps)
    return _evaluate(server_round, arrays)


def _evaluate("""
"""Has an app's server take down when each round ends."""

_PROCESSES = {
    "flower-superlink": "SuperLink",
    "flwr-serverapp": "ServerApp",
    "flower-supernode": "SuperNode",
    "flwr-clientapp": "ClientApp",
}
_PER_NODE = ("flower-supernode", "flwr-clientapp")
_OUR_NODE = "robustcomp"
"""The program that counts as ``flower-supernode`` under `robustcomp supernode`."""

_COMPLETE = re.compile(rf"aggregate_train: (?:Received {_NODES} results and 0 failures|kept \d+, trimmed \d+, rejected 0 )")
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
    score : str
        What the app printed of its last model.
    idle : int
        The memory of a node after the run, in bytes.
    """

    ends: list[_Sample]
    peaks: dict[str, int]
    score: str
    idle: int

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
        return used / len(self.rounds) / (_NODES if command in _PER_NODE else 1)


def _check_memory() -> None:
    """Raise `MemoryError` before the system has to end a process, which might be anybody's."""
    found = re.search(r"^MemAvailable:\s+(\d+) kB", Path("/proc/meminfo").read_text(encoding="ascii"), re.MULTILINE)
    if found is not None and int(found[1]) < _SPARE:
        raise MemoryError(f"the deployment was ended: less than {_SPARE / 2**20:g} GiB of the machine's memory were left")


def _deploy(folder: Path, source: Path, config: dict[str, ConfigValue], *, plugin: bool, kind: str) -> _Case:
    """Run a plain app in a deployment of its own; `RuntimeError` if a reply is missing, or a node loses its state."""
    app, stamps, samples = shutil.copytree(source, folder / "app"), folder / "stamps.txt", list[_Sample]()
    edit(app, [("server_app.py", "def global_evaluate(", _STAMP.format(file=str(stamps))), *(PLUGIN if plugin else ())])
    with Deployment(folder / "deployment") as deployment, ExitStack() as stack:
        names = [f"node-{i}" for i in range(_NODES)]
        deployment.register(*names)
        counters = [stack.enter_context(TcpCounter(deployment.port)) for _ in names]
        nodes = [
            deployment.supernode(name, {"partition-id": i, "num-partitions": _NODES}, port=counter.port, home=name, kind=kind)
            for i, (name, counter) in enumerate(zip(names, counters, strict=True))
        ]
        wait_for(lambda: all(node.connected for node in nodes), "the SuperNodes")
        usage = Usage(deployment.processes, [*_PROCESSES, _OUR_NODE])
        run = deployment.run(app, config | {"min-nodes": _NODES})

        def over() -> bool:
            _check_memory()
            usage.look()
            down, up = sum(counter.down for counter in counters), sum(counter.up for counter in counters)
            seconds = usage.seconds()
            seconds["flower-supernode"] += seconds.pop(_OUR_NODE)
            samples.append(_Sample(time.monotonic(), down, up, seconds))
            return run.process.poll() is not None

        wait_for(over, "the run", _PATIENCE)
        status = deployment.status()
        idle = deployment.memory(names[0])
    complete = len(_COMPLETE.findall(run.log)) == config["num-server-rounds"] and "gets the model again" not in run.log
    if status != "finished:completed" or not complete:
        raise RuntimeError(f"the run is {status}, or a reply or a replica is missing:\n{run.log[-3000:]}")
    moments = map(float, stamps.read_text(encoding="utf-8").split())
    ends = [next(sample for sample in samples if sample.moment >= moment) for moment in moments]
    peaks = usage.peaks | {"flower-supernode": max(usage.peaks["flower-supernode"], usage.peaks[_OUR_NODE])}
    return _Case(ends, peaks, " ".join(*re.findall(r"(\w+) after the last round: (.*)", run.log)), idle)


def _table(cases: dict[str, _Case]) -> Table:
    columns = (
        "",
        "first round",
        "later rounds",
        "down to a node, first round",
        "later",
        "up from a node",
        "idle node",
        "result",
    )
    rows = []
    for name, case in cases.items():
        (first, *later), (first_down, *later_down) = case.rounds, case.traffic("down")
        down = [megabytes(first_down), megabytes(statistics.median(later_down))]
        seconds = [f"{first:,.1f} s", f"{statistics.mean(later):,.1f} s"]
        up = megabytes(statistics.median(case.traffic("up")))
        rows.append((name, *seconds, *down, up, megabytes(case.idle), case.score))
    return Table("A round", columns, rows)


def _process_table(cases: dict[str, _Case]) -> Table:
    columns = ("", *(f"peak, {name}" for name in cases), *(f"processor time, {name}" for name in cases))
    rows = []
    for command, name in _PROCESSES.items():
        peaks = [f"{case.peaks[command] / 2**30:.2f} GiB" for case in cases.values()]
        rows.append((name, *peaks, *(f"{case.processor(command):,.2f} s" for case in cases.values())))
    return Table("A process, and its processor time in a round", columns, rows)


def _compared(title: str, source: Path, config: dict[str, ConfigValue], kinds: Iterable[str]) -> Section:
    cases = {}
    for kind, recipe in product(kinds, ("FedAvg", "default")):
        name = f"{recipe}, {' '.join(SUPERNODES[kind])}"
        with tempfile.TemporaryDirectory(prefix="superlink-") as folder:
            cases[name] = _deploy(Path(folder), source, config, plugin=recipe == "default", kind=kind)
    method = (
        f"A SuperLink and {_NODES} SuperNodes on one machine, {config['num-server-rounds']} rounds, nothing configured. Bytes "
        "are those on a SuperNode's sockets, TLS included. A peak is the largest resident set of any process of its kind. "
        "An idle node is all its processes after the run, without mapped files. Processor time is sampled twice a second, and "
        "so misses some of the short ClientApp processes of robustcomp supernode."
    )
    return Section(title, method, [_table(cases), _process_table(cases)])


def gpt2(quick: bool) -> Section:
    """Measure GPT-2, which has 124 million weights."""
    from huggingface_hub import snapshot_download

    folder = snapshot_download("openai-community/gpt2", allow_patterns=["config.json", "tokenizer.json", "model.safetensors"])
    return _compared("GPT-2 in a deployment", _GPT2, {"model": folder, "num-server-rounds": 2 if quick else 3}, ["flower"])


def sklearn(quick: bool) -> Section:
    """Measure a small app without torch, whose rounds are nearly all waits and imports, under both kinds of node."""
    return _compared("scikit-learn in a deployment", _SKLEARN, {"num-server-rounds": 2 if quick else 8}, SUPERNODES)
