"""What holds up a round costs the deadline: a slow node, and one that announces a reply and never uploads it.

The slow node's reply comes later, and no round takes it for its own. A reply that Flower cannot read costs its sender alone.
"""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from tests.deployment.deployment import Deployment, wait_for
from tests.deployment.downlink_scenario import Played
from tests.deployment.pauses import Pauses
from tests.simulations.kit import nothing_left_running
from tests.support.quickstart import ROBUST

pytestmark = pytest.mark.deployment

NAMES = ("first", "second", "third", "slow", "stalls", "unreadable")

DEADLINE = 50.0
"""Seconds, in which the slow node answers two messages on a busy machine, where one can take twenty."""


def test_a_round_goes_on_at_the_deadline(tmp_path: Path) -> None:
    app, always, gate = tmp_path / "app", tmp_path / "always", tmp_path / "gate"
    shutil.copytree(ROBUST, app)
    shutil.copy(Path(__file__).with_name("slow.py"), app / "quickstart")
    always.touch()
    project = app / "pyproject.toml"
    text = project.read_text(encoding="utf-8").replace("quickstart.client_app:app", "quickstart.slow:app")
    ours = f'robustcomp.strategy = {{ name = "norm-threshold" }}\nrobustcomp.arrivals = {{ deadline = {DEADLINE} }}'
    project.write_text(text.replace("robustcomp.strategy.trim = 0.2", ours), encoding="utf-8")

    with nothing_left_running(tmp_path), Deployment(tmp_path / "deployment", warm=True) as deployment:
        ids = deployment.register(*NAMES)
        nodes = [
            deployment.supernode(
                name,
                {
                    "partition-id": i,
                    "num-partitions": len(NAMES),
                    "gate": str(gate if name == "slow" else always),
                    "role": name,
                },
                home=name,
            )
            for i, name in enumerate(NAMES)
        ]
        wait_for(lambda: all(node.connected for node in nodes), "the SuperNodes")
        run = deployment.run(app, {"num-server-rounds": 2, "min-nodes": len(NAMES), "fraction-evaluate": 0.0})
        wait_for(lambda: run.reached(r"\[ROUND 2/2\]"), "the second round")
        gate.touch()
        run.finish()
        played = Played(deployment.status(), run.log)

    assert played.status == "finished:completed", played.log
    first, second = played.accounts().values()
    assert first["robustcomp.late-nodes"] == sorted([ids["slow"], ids["stalls"]]) and first["robustcomp.kept"] == 3
    assert second["robustcomp.late-nodes"] == [ids["stalls"]] and second["robustcomp.kept"] == 4
    assert all(DEADLINE <= one["robustcomp.waited"] < DEADLINE + 20 for one in (first, second))
    assert re.search(rf"replies to earlier rounds, after these had gone on: {ids['slow']} \(\d", played.log)
    rejected = re.findall(r"rejected node (\d+) \(error-reply\): .*the reply cannot be downloaded: (\w+)", played.log)
    assert rejected == [(str(ids["unreadable"]), "DecodeError")] * 2


@pytest.mark.exhaustive
def test_a_busy_node_that_restarts_between_two_polls_is_asked_again(tmp_path):
    app, always, gate = tmp_path / "app", tmp_path / "always", tmp_path / "gate"
    shutil.copytree(ROBUST, app)
    shutil.copy(Path(__file__).with_name("slow.py"), app / "quickstart")
    always.touch()
    gate.touch()
    project = app / "pyproject.toml"
    text = project.read_text(encoding="utf-8").replace("quickstart.client_app:app", "quickstart.slow:app")
    project.write_text(text + "robustcomp.arrivals.asynchronous = true\n", encoding="utf-8")
    pauses = Pauses(app, (1, 2))  # a paused server does not poll the SuperLink
    names = ("first", "second", "slow")

    with nothing_left_running(tmp_path), Deployment(tmp_path / "deployment", warm=True) as deployment:

        def start(name, home):
            config = {"partition-id": names.index(name), "num-partitions": len(names), "role": name}
            return deployment.supernode(name, config | {"gate": str(gate if name == "slow" else always)}, home=home)

        deployment.register(*names)
        *_, slow = nodes = [start(name, name) for name in names]
        wait_for(lambda: all(node.connected for node in nodes), "the SuperNodes")
        run = deployment.run(app, {"num-server-rounds": 4, "min-nodes": len(names), "fraction-evaluate": 0.0})
        with pauses.after(run, 1):
            gate.unlink()
        with pauses.after(run, 2):
            wait_for(lambda: slow.log.count("Receiving: train") == 2, "the message that is lost")
            slow.stop()
            gate.touch()
            restarted = start("slow", "restarted")
            wait_for(lambda: restarted.connected, "the restarted node")
        run.finish()
        assert deployment.status() == "finished:completed", run.log
        assert "Receiving: train" in restarted.log, run.log
