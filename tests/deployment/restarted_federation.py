"""Three supervised nodes that train `restarted_app`, and an operator who restarts them, the ServerApp or the SuperLink."""

from __future__ import annotations

import os
import shutil
import signal
from pathlib import Path

from benchmarks.harness.deployment.superlink import wait_for
from flwr_robustcomp.checkpoints.lock import LOCK_FILE

SITES = ("first", "second", "third")

MOMENTS = ("download", "training", "upload", "evaluation", "pause")
"""The moments of a round. In the pause the server evaluates, and no message is under way."""

_REQUESTS = {"download": "pull-object", "upload": "push-object"}

PROJECT = """
[project]
name = "restarted"
version = "1.0.0"
[tool.flwr.app]
publisher = "flwr-robustcomp"
components = { serverapp = "restarted_app:server", clientapp = "restarted_app:client" }
[tool.flwr.app.config]
folder = ""
breaks = 0
rounds = 0
evaluates = 0.0
robustcomp.strategy = { trim = 0, roster = "" }
robustcomp.policy.quorum = 1.0  # so a round is lost with any of its replies
"""


class Federation:
    """The first node's traffic may pass a relay, which tells when it downloads or uploads."""

    def __init__(self, deployment, relay, folder, config):
        self.deployment, self.folder, self._relay = deployment, folder, relay
        (folder / "app").mkdir(parents=True)
        (folder / "app/pyproject.toml").write_text(PROJECT)
        shutil.copy(Path(__file__).with_name("restarted_app.py"), folder / "app")
        self.ids = deployment.register(*SITES)
        keys = {site: (deployment.folder / f"{site}.key.pub").read_text().strip() for site in SITES}
        (roster := folder / "roster.csv").write_text(
            "node_id,name\n" + "".join(f"{key},{site}\n" for site, key in keys.items())
        )
        self._config = config | {"folder": str(folder), "robustcomp.strategy.roster": str(roster)}
        self.nodes = {site: self._start_node(site) for site in SITES}
        self.run, self.logs = None, []

    def _start_node(self, site):
        port = self._relay.port if self._relay and site == "first" else None
        return self.deployment.supernode(site, {"site": site}, port=port, home=site)

    def until(self, condition, what):
        """Wait, and meanwhile start each node that ends, as a supervisor does."""

        def look():
            self.nodes |= {site: self._start_node(site) for site, node in self.nodes.items() if node.process.poll() is not None}
            over = self.run.process.poll() is not None
            done = condition()
            assert done or not over, f"the run is over before {what}:\n{self.run.log[-3000:]}"
            return done

        wait_for(look, what)

    def start(self):
        """Run the app, and keep the log of the last run."""
        if self.run is not None:
            self._end_stream()
            self.logs.append(self.run.log)
        self.run = self.deployment.run(self.folder / "app", self._config)

    def _end_stream(self):
        if self.run.process.poll() is None:
            os.kill(self.run.process.pid, signal.SIGKILL)
            self.run.process.wait()

    def finish(self):
        self.until(lambda: self.run.process.poll() is not None, "its end")

    def register_again(self):
        """Replace the SuperLink by one that has forgotten the nodes, so that their keys get new ids."""
        for node in self.nodes.values():
            node.stop()
        self.end_superlink()
        self.deployment.database = None
        self.deployment.start_superlink()
        self.ids = self.deployment.register(*SITES)

    def hold(self, moment, round_):
        """Have the run stand still at a moment. For a transfer, that is the moment before it."""
        before = {"download": ("pause", round_ - 1), "upload": ("training", round_)}
        (pause := self.folder / "{}-{}".format(*before.get(moment, (moment, round_)))).touch()
        return pause

    def interrupt(self, moment, round_, end):
        """Call ``end`` at a moment for which `hold` was called."""
        pause = self.hold(moment, round_)
        who = ["server"] if pause.name.startswith("pause") else SITES
        self.until(lambda: all(pause.with_suffix(f".{one}").exists() for one in who), pause.name)
        if moment in _REQUESTS:
            done = self._relay.before_answer(_REQUESTS[moment], end)
            pause.unlink()
            wait_for(done.is_set, moment)
        else:
            end()
            pause.unlink()

    def end_nodes(self, number=signal.SIGTERM, sites=SITES[:1]):
        for site in sites:
            os.kill(self.nodes[site].process.pid, number)

    def end_server_app(self, number=None):
        if number is None:
            self.deployment.stop_run()
        else:
            os.kill(int((self.folder / "checkpoints" / LOCK_FILE).read_text()), number)

    def end_superlink(self, number=signal.SIGTERM):
        self._end_stream()  # or the SuperLink would wait a minute for it
        os.kill(self.deployment.superlink.process.pid, number)
        self.deployment.superlink.process.wait(60)
