"""Thirty deployed rounds of the default, with every kind of interruption: ``python -m tests.deployment.endurance``.

It fails unless every live node counts again within two rounds of each, and the folders stop growing. It takes three minutes.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.harness.deployment.superlink import Deployment, Node, wait_for
from benchmarks.harness.two_lines import edit
from tests.deployment.pauses import Pauses
from tests.support.quickstart import ROBUST

NAMES = ("steady", "killed", "restarted", "slow", "wiped", "newcomer")
ROUNDS, DEADLINE = 30, 15.0

EVENTS = {3: "kill", 6: "revive", 9: "restart", 12: "hold", 13: "release", 17: "join", 20: "resume", 24: "wipe"}
"""What happens after these rounds: methods of `DeployedFederation`."""

_TAKING_DOWN = """
    def taking_down(round_, arrays):
        import json, os, pathlib

        for report in strategy.reports[-1:]:
            account = {{"counted": list(report.norms), "forms": report.forms, "server": os.getpid()}}
            pathlib.Path({folder!r}, "round.json").write_text(json.dumps(account))
        return global_evaluate(round_, arrays)

    result = Checkpointed(strategy, {folder!r} + "/checkpoint").start("""


class DeployedFederation:
    """The nodes and the run, and what can happen to them."""

    def __init__(self, folder: Path, deployment: Deployment) -> None:
        self.folder, self.deployment, self.app = folder, deployment, _app(folder)
        self.pauses, self.ids = Pauses(self.app, range(1, ROUNDS + 1)), deployment.register(*NAMES)
        self.nodes: dict[str, Node] = {}
        self.live: set[str] = set()
        for name in NAMES[:-1]:
            self._start(name)
        self._run()

    def _start(self, name: str) -> None:
        (gate := self.folder / f"{name}.gate").touch()
        config = {"partition-id": NAMES.index(name), "num-partitions": len(NAMES), "gate": str(gate), "role": name}
        self.nodes[name] = node = self.deployment.supernode(name, config, home=name)
        wait_for(lambda: node.connected, name)
        self.live.add(name)

    def _run(self) -> None:
        self.run = self.deployment.run(self.app, {"num-server-rounds": ROUNDS, "local-epochs": 1, "fraction-evaluate": 0.0})

    def kill(self) -> None:
        self.nodes["killed"].kill()
        self.live.remove("killed")

    def revive(self) -> None:
        wait_for(lambda: not self.deployment.is_online(self.ids["killed"]), "the SuperLink to notice")
        self._start("killed")

    def restart(self) -> None:
        self.nodes["restarted"].stop()
        self._start("restarted")

    def hold(self) -> None:
        (self.folder / "slow.gate").unlink()
        self.live.remove("slow")

    def release(self) -> None:
        (self.folder / "slow.gate").touch()
        self.live.add("slow")

    def join(self) -> None:
        self._start("newcomer")

    def resume(self) -> None:
        os.kill(self.last_round()["server"], signal.SIGKILL)
        self._run()

    def wipe(self) -> None:
        shutil.rmtree(self.deployment.folder / "wiped" / "robustcomp-state")

    def last_round(self) -> dict[str, Any]:
        """Return what the server took down of it."""
        return json.loads((self.folder / "round.json").read_text(encoding="utf-8"))

    def sizes(self) -> dict[str, int]:
        """Return the bytes in each node's state folder, and in the server's checkpoint."""
        folders = {name: self.deployment.folder / name / "robustcomp-state" for name in NAMES}
        files = {name: list(folder.rglob("*")) for name, folder in folders.items()}
        files["server"] = [file for file in (self.folder / "checkpoint").glob("*") if file.suffix != ".jsonl"]
        return {name: sum(file.stat().st_size for file in found if file.is_file()) for name, found in files.items()}


def _app(folder: Path) -> Path:
    """Copy the quickstart, with a model of 1.2 MB, checkpoints, a deadline, and nodes that wait at a gate."""
    app = shutil.copytree(ROBUST, folder / "app")
    shutil.copy(Path(__file__).with_name("slow.py"), app / "quickstart")
    edit(
        app,
        [
            ("task.py", "nn.Linear(64, 256)", "nn.Linear(64, 4096)"),
            ("task.py", "nn.Linear(256, 10)", "nn.Linear(4096, 10)"),
            ("server_app.py", "import configured_strategy", "import Checkpointed, configured_strategy"),
            ("server_app.py", "    result = strategy.start(", _TAKING_DOWN.format(folder=str(folder))),
            ("server_app.py", "evaluate_fn=global_evaluate", "evaluate_fn=taking_down"),
        ],
    )
    text = (app / "pyproject.toml").read_text(encoding="utf-8").replace("quickstart.client_app:app", "quickstart.slow:app")
    (app / "pyproject.toml").write_text(f"{text}robustcomp.arrivals.deadline = {DEADLINE}\n", encoding="utf-8")
    return app


def main() -> None:
    """Play it, and print each round."""
    absent, sizes = dict.fromkeys(NAMES, 0), []
    with tempfile.TemporaryDirectory() as name, Deployment(Path(name, "deployment"), warm=True) as deployment:
        federation = DeployedFederation(Path(name), deployment)
        for round_ in range(1, ROUNDS + 1):
            with federation.pauses.after(federation.run, round_):
                account = federation.last_round()
                missing = sorted(name for name in federation.live if federation.ids[name] not in account["counted"])
                absent = {name: absent[name] + 1 if name in missing else 0 for name in NAMES}
                sizes.append(federation.sizes())
                print(round_, account["forms"], "missing:", missing, sizes[-1], EVENTS.get(round_, ""), flush=True)
                assert max(absent.values()) < 2, federation.run.log[-3000:]
                if round_ in EVENTS:
                    getattr(federation, EVENTS[round_])()
        federation.run.finish()
        assert deployment.status() == "finished:completed"
    assert account["forms"] == {"replica": len(NAMES)}
    first_node, first_server = sizes[2]["steady"], sizes[2]["server"]
    runs = 1
    for round_, size in enumerate(sizes, 1):
        assert first_node and all(size[name] <= 1.01 * runs * first_node for name in NAMES)
        if EVENTS.get(round_) == "resume":  # the nodes cannot know that the first run has ended
            runs += 1
    assert all(size["server"] <= 2 * first_server for size in sizes)  # the changes for late nodes are at most a model


if __name__ == "__main__":
    main()
