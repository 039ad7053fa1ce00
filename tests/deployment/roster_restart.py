"""A node keeps its roster entry across a restart, on a real SuperLink: ``python -m tests.deployment.roster_restart``."""

import tempfile
from pathlib import Path

from benchmarks.harness.deployment.superlink import Deployment, wait_for

PROJECT = """
[project]
name = "restart"
version = "1.0.0"
[tool.flwr.app]
publisher = "flwr-robustcomp"
components = { serverapp = "restart:server", clientapp = "restart:client" }
config.robustcomp = { compressor = "identity", strategy.roster = "" }
"""

APP = """
from pathlib import Path
import time

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr_robustcomp import Settings, configured_mod

client = ClientApp(mods=[configured_mod])
server = ServerApp()

@client.train()
def train(message, context):
    (weights,) = message.content["arrays"].to_numpy_ndarrays()
    arrays = ArrayRecord([weights + context.node_config["step"]])
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

@server.main()
def main(grid, context):
    strategy = Settings.from_run_config(context.run_config).make_strategy(fraction_evaluate=0.0)
    roster = Path(context.run_config["robustcomp.strategy.roster"])
    roster.unlink()  # the nodes share this machine, and must do without the file

    def show(server_round, arrays):
        if server_round:
            names = sorted(strategy.reports[-1].names.values())
            print(f"model {arrays.to_numpy_ndarrays()[0][0]:.2f} from", *names, flush=True)
            while not roster.with_name("restarted").exists():
                time.sleep(0.2)

    strategy.start(grid, ArrayRecord([np.zeros(8, np.float32)]), num_rounds=2, evaluate_fn=show)
"""


def main(folder):
    (app := folder / "restart").mkdir()
    (app / "pyproject.toml").write_text(PROJECT)
    (app / "restart.py").write_text(APP)
    with Deployment(folder, warm=True) as deployment:
        ids = deployment.register("large", "small")
        key = (folder / "large.key.pub").read_text().strip()
        (roster := folder / "roster.csv").write_text(f"node_id,name,examples\n{key},large,900\n{ids['small']},small,100")
        large = deployment.supernode("large", {"step": 2})
        deployment.supernode("small", {"step": 1})
        run = deployment.run(app, {"robustcomp.strategy.roster": str(roster)})
        wait_for(lambda: run.reached("model 1.90 from large small"), "a step of 0.9 * 2 + 0.1 * 1")
        large.stop()
        large = deployment.supernode("large", {"step": 2}, home="empty-home")
        wait_for(lambda: large.connected, "the restarted node")
        (folder / "restarted").touch()
        wait_for(lambda: run.reached("model 3.80 from large small"), "the same step after the restart")
        run.finish()
        print(run.log)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary))
