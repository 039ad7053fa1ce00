"""What holds up a round costs the deadline: a slow node, and one that announces a reply and never uploads it.

The slow node's reply comes later, and no round takes it for its own. A reply that Flower cannot read costs its sender alone.
Before that, the same nodes train asynchronously, under a subclass of FedAvg and with one attacker.
"""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from benchmarks.harness.deployment.superlink import Deployment, wait_for
from tests.deployment.downlink_scenario import Played
from tests.deployment.logged_metrics import copy_quickstart
from tests.deployment.pauses import Pauses
from tests.simulations.kit import nothing_left_running
from tests.wire.flower.renaming import LIMITS

pytestmark = pytest.mark.deployment

NAMES = ("first", "second", "third", "slow", "stalls", "unreadable")

ASYNCHRONOUS = "robustcomp.arrivals.asynchronous = true"

FLOWERS = {
    "installed": "",
    "renamed": "from tests.wire.flower.renaming import PRIVATE, rename\n\nrename(PRIVATE)\n",
}
"""Code that an app runs first, such as for a Flower without any of its private names."""

DEADLINE = 50.0
"""Seconds, in which the slow node answers two messages on a busy machine, where one can take twenty."""


@pytest.fixture(scope="module")
def federation(tmp_path_factory):
    """Yield a deployment, its SuperNodes, their ids by name, and the file without which the slow node does not train."""
    folder = tmp_path_factory.mktemp("slow")
    gate = folder / "gate"
    with nothing_left_running(folder), Deployment(folder / "deployment", warm=True) as deployment:
        ids, nodes = deployment.register(*NAMES), []
        for partition, name in enumerate(NAMES):
            config = {"partition-id": partition, "num-partitions": len(NAMES), "role": name}
            nodes.append(deployment.supernode(name, config | {"gate": str(gate if name == "slow" else folder)}, home=name))
        wait_for(lambda: all(node.connected for node in nodes), "the SuperNodes")
        yield deployment, nodes, ids, gate


def _app(folder: Path, settings: str, client: str = "slow:app", server: str = "server_app:app") -> Path:
    """Copy the quickstart, with other components and with ``settings`` in place of its trim."""
    app = copy_quickstart(folder / "app")
    for module in ("slow.py", "own_strategy.py"):
        shutil.copy(Path(__file__).with_name(module), app / "quickstart")
    project = app / "pyproject.toml"
    text = project.read_text(encoding="utf-8").replace("client_app:app", client).replace("server_app:app", server)
    project.write_text(text.replace("robustcomp.strategy.trim = 0.2", settings), encoding="utf-8")
    return app


@pytest.mark.parametrize("flower", FLOWERS)
def test_a_subclass_trains_asynchronously_with_one_attacker(federation, tmp_path, flower):
    deployment, nodes, ids, gate = federation
    waiver = "robustcomp.arrivals.require_download_limits = false" if flower == "renamed" else ""
    app = _app(
        tmp_path, f"robustcomp.strategy.trim = 1\n{ASYNCHRONOUS}\n{waiver}", "own_strategy:client", "own_strategy:server"
    )
    (app / "quickstart" / "__init__.py").write_text(FLOWERS[flower], encoding="utf-8")
    pauses = Pauses(app, (1, 2, 3))
    gate.touch()
    run = deployment.run(app, {"num-server-rounds": 3, "min-nodes": len(NAMES), "fraction-evaluate": 0.0})
    with pauses.after(run, 1):
        gate.unlink()
    with pauses.after(run, 2):
        gate.touch()
    with pauses.after(run, 3):  # so that the next run finds no node busy
        wait_for(lambda: all(node.log.count("Receiving: ") == node.log.count("Sent succ") for node in nodes), "late replies")
    run.finish()
    played = Played(deployment.status(), run.log)
    print(played.log)

    assert played.status == "finished:completed"
    accounts = played.accounts()
    assert [account["calls"] for account in accounts.values()] == [1, 2, 3]
    assert ids["third"] in accounts[1]["robustcomp.trimmed-nodes"]
    assert ids["slow"] in accounts[2]["robustcomp.late-nodes"]
    assert "rejected node" not in played.log
    assert float(re.findall(r"accuracy after the last round: ([\d.]+)", played.log)[0]) > 0.8
    assert played.log.count(LIMITS) == (flower == "renamed")
    assert not any("start cold" in node.log for node in nodes)


def test_a_round_goes_on_at_the_deadline(federation, tmp_path: Path) -> None:
    """This is the federation's last run, because the SuperNode that stalls never recovers."""
    deployment, _, ids, gate = federation
    mean = 'robustcomp.strategy.name = "norm-threshold"\nrobustcomp.strategy.trim = 0'
    app = _app(tmp_path, f"{mean}\nrobustcomp.arrivals.deadline = {DEADLINE}")
    gate.unlink(missing_ok=True)
    run = deployment.run(app, {"num-server-rounds": 2, "min-nodes": len(NAMES), "fraction-evaluate": 0.0})
    wait_for(lambda: run.reached(r"\[ROUND 2/2\]"), "the second round")
    gate.touch()
    run.finish()
    played = Played(deployment.status(), run.log)

    assert played.status == "finished:completed", played.log
    first, second = played.accounts().values()
    assert first["robustcomp.late-nodes"] == sorted([ids["slow"], ids["stalls"]]) and first["robustcomp.kept"] == 3
    assert second["robustcomp.late-nodes"] == [ids["stalls"]] and second["robustcomp.kept"] == 4
    assert "robustcomp.waited" in first and "robustcomp.waited" in second
    assert re.search(rf"earlier rounds.*{ids['slow']} \(\d", played.log)
    rejected = re.findall(r"rejected node (\d+) \(error-reply\): .*the reply cannot be downloaded: (\w+)", played.log)
    assert rejected == [(str(ids["unreadable"]), "DecodeError")] * 2
