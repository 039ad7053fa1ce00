"""Five SuperNodes on a real SuperLink, one behind 2 Mbit/s and four behind 100: FedAvg, the default, and asynchronous rounds.

The app is the quickstart with 4.3 million weights. Flower's processes are forked from a warm one (`deployment.warm`), so
that two cores can carry them. After the timed rounds of the asynchronous run, the slow node and then the server are killed and
started again.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import statistics
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.harness.deployment.superlink import Deployment, Node, wait_for
from benchmarks.harness.machine import describe
from benchmarks.harness.tcp_counter import TcpCounter
from benchmarks.harness.two_lines import edit

PLAIN = Path(__file__).parents[2] / "examples" / "quickstart"
ROBUST = PLAIN.with_name("quickstart-robust")

MBIT = {"slow": 2.0, "a": 100.0, "b": 100.0, "c": 100.0, "d": 100.0}
TIMED = {"fedavg": 2, "default": 5, "asynchronous": 10}
"""The rounds that are timed."""

_LOG = """
    def log(server_round, arrays):
        import json, os, time

        line = {"round": server_round, "accuracy": round(global_evaluate(server_round, arrays)["accuracy"], 4)}
        for report in getattr(strategy, "reports", [])[-1:]:
            line |= {"counted": list(report.norms), "staleness": report.staleness}
        with open(FILE, "a") as file:
            print(json.dumps(line | {"time": time.monotonic(), "server": os.getpid()}), file=file)
        return MetricRecord({"accuracy": line["accuracy"]})

    result = RUNNER.start("""


def _copy_app(folder: Path, recipe: str) -> Path:
    """Copy the quickstart with a wider model, a log of its rounds, and for asynchronous rounds the setting and checkpoints."""
    app = Path(shutil.copytree(PLAIN if recipe == "fedavg" else ROBUST, folder / "app"))
    runner = "strategy"
    if recipe == "asynchronous":
        runner = f"Checkpointed(strategy, {str(folder / 'checkpoints')!r})"
        edit(app, [("server_app.py", "import configured_strategy", "import Checkpointed, configured_strategy")])
        with (app / "pyproject.toml").open("a", encoding="utf-8") as file:
            print("robustcomp.arrivals.asynchronous = true", file=file)
    log = _LOG.replace("FILE", repr(str(folder / "rounds.jsonl"))).replace("RUNNER", runner)
    wider = "nn.Sequential(nn.Linear(64, 2048), nn.ReLU(), nn.Linear(2048, 2048))"
    edit(app, [("task.py", "nn.Linear(64, 256)", wider), ("task.py", "nn.Linear(256, 10)", "nn.Linear(2048, 10)")])
    edit(app, [("server_app.py", "    result = strategy.start(", log), ("server_app.py", "=global_evaluate", "=log")])
    return app


def measure(recipe: str) -> list[dict[str, Any]]:
    """Run a deployment; return each round's end, accuracy, and whether and how stale the slow node counted."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="slow-link-")))
        app = _copy_app(folder, recipe)
        deployment = stack.enter_context(Deployment(folder / "deployment", warm=True))
        links = {name: stack.enter_context(TcpCounter(deployment.port, mbit)) for name, mbit in MBIT.items()}
        slow, events = deployment.register(*links)["slow"], {}
        (file := folder / "rounds.jsonl").touch()

        def start(name: str) -> Node:
            config = {"num-partitions": len(MBIT), "partition-id": list(MBIT).index(name)}
            return deployment.supernode(name, config, port=links[name].port, home=name)

        def rounds() -> list[dict[str, Any]]:
            return [json.loads(line) for line in file.read_text(encoding="utf-8").split("\n")[:-1]]

        def staleness(line: dict[str, Any]) -> int | None:
            return line["staleness"].get(str(slow), 0) if slow in line.get("counted", ()) else None

        def wait_until(reached: Callable[[dict[str, Any]], bool], what: str) -> None:
            wait_for(lambda: any(map(reached, rounds())) or run.process.poll() is not None, what, patience=900)
            if run.process.poll() is not None:
                raise RuntimeError(f"the run is over without {what}:\n{run.log[-3000:]}")

        nodes = {name: start(name) for name in MBIT}
        wait_for(lambda: all(node.connected for node in nodes.values()), "the SuperNodes")
        config = {"num-server-rounds": 1000, "local-epochs": 1, "fraction-evaluate": 0.0, "min-nodes": len(MBIT)}
        run = deployment.run(app, config)
        wait_until(lambda line: line["round"] == TIMED[recipe], "the timed rounds")
        if recipe == "asynchronous":
            nodes["slow"].kill()
            events[TIMED[recipe]] = "the slow node is killed"
            wait_for(lambda: not deployment.is_online(slow), "the SuperLink to notice")
            node = start("slow")
            wait_for(lambda: node.connected, "the slow node")
            events[back := rounds()[-1]["round"]] = "it is back"
            wait_until(lambda line: (age := staleness(line)) is not None and line["round"] - age > back, "its next update")
            os.kill((last := rounds()[-1])["server"], signal.SIGKILL)
            events[last["round"]] = "the server is killed, and the run is started again"
            run = deployment.run(app, config)
            wait_until(lambda line: line["round"] == last["round"] + 3, "three more rounds")
        lines = rounds()
    return [
        {"round": line["round"], "seconds": round(line["time"] - lines[0]["time"], 1), "accuracy": line["accuracy"]}
        | ({"slow": staleness(line)} if "counted" in line else {})
        | ({"then": events.pop(line["round"])} if line["round"] in events else {})
        for line in lines
    ]


def main() -> None:
    """Measure the missing runs and print all."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.slow_link", description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("out/slow-link.json"))
    parser.add_argument("--recipes", nargs="+", choices=TIMED, default=list(TIMED))
    options = parser.parse_args()
    options.out.parent.mkdir(parents=True, exist_ok=True)
    runs = json.loads(options.out.read_text(encoding="utf-8")) if options.out.exists() else {}
    for recipe in options.recipes:
        if recipe not in runs:
            runs[recipe] = {"machine": describe(), "rounds": measure(recipe), "load": round(os.getloadavg()[1], 1)}
            options.out.write_text(json.dumps(runs) + "\n", encoding="utf-8")
        rounds = runs[recipe]["rounds"]
        first, *later = (after["seconds"] - before["seconds"] for before, after in pairwise(rounds[: TIMED[recipe] + 1]))
        print(f"{recipe}: the first round takes {first:.0f} s, and a later one {statistics.fmean(later):.1f} s")
        print(*(f"  {record}" for record in rounds), sep="\n", flush=True)


if __name__ == "__main__":
    main()
