"""Each kind of process loads only what it uses."""

import json
import subprocess
import sys

import pytest

import flwr_robustcomp
from flwr_robustcomp import clients

SCRIPT = """
import json, sys
from pathlib import Path
stages = {}
def note(stage):
    stages[stage] = sorted(name.removeprefix("flwr_robustcomp") for name in sys.modules)

import flwr_robustcomp
note("package")

import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, Metadata, RecordDict
from flwr_robustcomp import configured_mod, training_labels
from flwr_robustcomp.clients import LocalPrivacy

def train(message, context):
    training_labels(torch.zeros(3), 2, message, context)
    return Message(RecordDict({"arrays": ArrayRecord({"w": torch.arange(1.0, 999.0)})}), reply_to=message)

content = RecordDict({"arrays": ArrayRecord({"w": torch.zeros(998)}), "config": ConfigRecord({"server-round": 1})})
message = Message(content=content, metadata=Metadata(1, "request", 1, 7, "", "", 0.0, 1e12, "train"))
context = Context(1, 7, {}, RecordDict(), {"robustcomp.strategy.trim": 0.1})
reply = configured_mod(message, context, train)
assert all(array.stype.startswith("robustcomp/") for array in reply.content["arrays"].values())
note("client")

from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.watch.answers import view_of
from flwr_robustcomp.watch.panels import panels_of
from flwr_robustcomp.watch.watched import Watched
flwr_robustcomp.Settings().make_strategy()
Recorder(sys.argv[1])(flwr_robustcomp.RoundReport(1))
assert list(panels_of(view_of(Watched(Path(sys.argv[1])).latest)))
note("server")
print(json.dumps(stages))
"""


@pytest.mark.processes
def test_processes_load_only_what_they_use(tmp_path):
    process = subprocess.run([sys.executable, "-c", SCRIPT, str(tmp_path)], capture_output=True, text=True, timeout=300)
    assert process.returncode == 0, process.stderr
    loaded = {stage: set(names) for stage, names in json.loads(process.stdout).items()}
    server_side = {".strategies", ".filters", ".rules", ".theory"}
    assert not loaded["package"] & {"torch", "flwr", "numpy"}
    assert not loaded["client"] & {*server_side, ".clients.attacks", ".checkpoints"}
    assert server_side <= loaded["server"]
    assert not loaded["server"] & {".simulations", "ray"}


@pytest.mark.parametrize("package", [flwr_robustcomp, clients])
def test_a_lazy_package_behaves_like_any_other(package):
    assert set(package.__all__) <= set(dir(package))
    assert package.__getattr__("old_api").__name__ == f"{package.__name__}.old_api"
    with pytest.raises(AttributeError, match="no_such_name"):
        _ = package.no_such_name
