"""Each kind of process loads only what it uses."""

import copy
import importlib
import json
import pickle
import pkgutil
import subprocess
import sys
import tomllib
from collections import ChainMap
from pathlib import Path

import pytest
from flwr.app import Array

import flwr_robustcomp
from flwr_robustcomp import WireError, checkpoints, clients, compressors, filters, strategies, theory, wire
from flwr_robustcomp._internal.lazy import Registry, is_instance
from flwr_robustcomp.compressors import Compressor, Drive, Eden
from flwr_robustcomp.compressors.coding.nested import UnknownInner
from flwr_robustcomp.filters import Filter, rules
from flwr_robustcomp.filters.rules import Rule
from flwr_robustcomp.strategies.registry import OURS

LAZY_PACKAGES = [flwr_robustcomp, checkpoints, clients, compressors, filters, rules, strategies, theory]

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
from flwr_robustcomp.observers.watch.answers import view_of
from flwr_robustcomp.observers.watch.server import panels_of
from flwr_robustcomp.observers.watch.watched import Watched
flwr_robustcomp.Settings().make_strategy()
Recorder(sys.argv[1])(flwr_robustcomp.RoundReport(1))
assert list(panels_of(view_of(Watched(Path(sys.argv[1])).latest)))
note("server")
print(json.dumps(stages))
"""


DEFAULT_ROUNDS = """
import copy, json, sys, uuid
import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg
from flwr_robustcomp import configured_mod, configured_strategy
from flwr_robustcomp.wire.flower import addressed, assume_identity, empty_run, envelope

config, rng, forms = json.loads(sys.argv[1]), np.random.default_rng(0), set()
app = ClientApp(mods=[configured_mod])

@app.train()
def train(message, context):
    w = message.content["arrays"]["w"].numpy()
    arrays = ArrayRecord({"w": Array(0.8 * w + 0.2 + 0.02 * rng.standard_normal(w.shape, np.float32))})
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

@app.evaluate()
def evaluate(message, context):
    return Message(RecordDict({"metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

class Loopback(Grid):
    # The grids of `simulations` would import much more.
    run = empty_run(1)
    set_run = create_message = send_and_receive = None
    replies = {}
    contexts = {node: Context(1, node, {}, RecordDict(), config) for node in range(2, 12)}

    def get_node_ids(self):
        return list(self.contexts)

    def push_messages(self, messages):
        for message in messages:
            metadata = envelope(message, uuid.uuid4().hex)
            reply = app(addressed(copy.deepcopy(message.content), metadata), self.contexts[metadata.dst_node_id])
            for record in reply.content.array_records.values():
                forms.update(array.stype.split("/")[1] for array in record.values())
            self.replies[metadata.message_id] = reply
            yield metadata.message_id

    def pull_messages(self, message_ids):
        return [self.replies.pop(key) for key in message_ids if key in self.replies]

assume_identity(1)
strategy = configured_strategy(FedAvg(), config)
strategy.start(Loopback(), ArrayRecord({"w": Array(rng.standard_normal((128, 160), np.float32))}), 4)
assert len(strategy.reports) == 4 and not any(report.rejected or report.skipped for report in strategy.reports)
assert forms == {"arraywise"}, forms
print(json.dumps({name: module.__file__ for name, module in sys.modules.items() if name.startswith("flwr_robustcomp")}))
"""


def run(script, *arguments):
    """Return what a script prints as JSON in a new process."""
    process = subprocess.run([sys.executable, "-c", script, *arguments], capture_output=True, text=True, timeout=300)
    assert process.returncode == 0, process.stderr
    return json.loads(process.stdout)


@pytest.mark.processes
def test_processes_load_only_what_they_use(tmp_path):
    loaded = {stage: set(names) for stage, names in run(SCRIPT, str(tmp_path)).items()}
    server_side = {".strategies", ".filters", ".theory"}
    assert not loaded["package"] & {"torch", "flwr", "numpy"}
    assert not loaded["client"] & {*server_side, ".clients.attacks", ".checkpoints"}
    assert server_side - loaded["server"] == {".theory"}
    assert not loaded["server"] & {".simulations", "ray"}


@pytest.mark.processes
@pytest.mark.parametrize("config", [{}, {"robustcomp.compressor.bits": 3, "robustcomp.strategy.trim": 0.1}])
def test_default_rounds_import_what_they_use(config):
    files = run(DEFAULT_ROUNDS, json.dumps(config))
    project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text("utf-8"))
    (contract,) = (entry for entry in project["tool"]["importlinter"]["contracts"] if "default path" in entry["name"])
    assert not files.keys() & {*contract["forbidden_modules"], "flwr_robustcomp.simulations"}

    def loaded(registry):
        return {name for name, cls in registry.items() if cls.__module__ in files}

    # This also covers members that the contract does not list yet.
    assert loaded(compressors.COMPRESSORS) == {"arraywise", "identity"}
    assert loaded(OURS) == {"robust-compressed"}
    assert loaded(rules.RULES) == {"mean"}


FIND = """
import json, pkgutil, sys
found = {}
for base, name in json.loads(sys.argv[1]):
    for module in [module for module in sys.modules if module.startswith("flwr_robustcomp")]:
        del sys.modules[module]
    cls = pkgutil.resolve_name("flwr_robustcomp.component:find_subclass")(pkgutil.resolve_name(base), name)
    found[name] = cls and cls.name
print(json.dumps(found))
"""


@pytest.mark.processes
def test_every_named_class_is_found_before_it_is_imported():
    names = set()
    for package, base in [(compressors, Compressor), (filters, Filter), (rules, Rule)]:
        for info in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            classes = [cls for cls in vars(importlib.import_module(info.name)).values() if isinstance(cls, type)]
            named = [cls for cls in classes if issubclass(cls, base) and vars(cls).get("name") not in (None, "unspoken")]
            names |= {(f"{package.__name__}:{base.__name__}", cls.name) for cls in named}
    assert {"drive", "zeno", "median"} <= {name for _, name in names}
    assert run(FIND, json.dumps(sorted(names))) == {name: name for _, name in names}


@pytest.mark.parametrize("package", LAZY_PACKAGES)
def test_a_lazy_package_behaves_like_any_other(package):
    assert set(package.__all__) <= set(dir(package))
    submodules = [info.name for info in pkgutil.iter_modules(package.__path__)]
    for name in set(submodules) - set(package.__all__):
        assert package.__getattr__(name).__name__ == f"{package.__name__}.{name}"
    for name in set(submodules) & set(package.__all__):  # importing the module must not replace what is exported
        importlib.import_module(f"{package.__name__}.{name}")
        assert callable(getattr(package, name))
    with pytest.raises(AttributeError, match="no_such_name"):
        _ = package.no_such_name


USES = {
    "index": lambda members: members["eden"],
    "get": lambda members: (members.get("eden"), members.get("other"), members.get("other", 1)),
    "views": lambda members: (list(members.values()), list(members.items())),
    "items": lambda members: list(members.items()),
    "names": lambda members: (list(members), list(reversed(members)), len(members), isinstance(members, dict)),
    "unpack": lambda members: {**members},
    "dict": dict,
    "copy": lambda members: list(members.copy().values()),
    "copy module": lambda members: list(copy.copy(members).values()),
    "pickle": lambda members: list(pickle.loads(pickle.dumps(members)).values()),
    "union": lambda members: list((members | {"mine": int}).values()),
    "reflected union": lambda members: list(({"mine": int} | members).values()),
    "equal": lambda members: members == {"drive": Drive, "eden": Eden},
    "unequal": lambda members: {"drive": Drive, "eden": Eden} != members,
    "repr": repr,
    "pop": lambda members: (members.pop("eden"), list(members)),
    "popitem": lambda members: members.popitem(),
    "setdefault": lambda members: members.setdefault("eden", int),
    "assign": lambda members: (members.update(mine=int), members["mine"], list(members.values())),
}


@pytest.mark.parametrize("use", USES)
def test_a_registry_behaves_like_the_dictionary_of_its_members(use):
    registry = Registry({"drive": "compressors.drive:Drive", "eden": "compressors.eden:Eden"})
    assert USES[use](registry) == USES[use]({"drive": Drive, "eden": Eden})


def test_a_registry_imports_only_the_member_that_is_read():
    joined = ChainMap({}, Registry({"drive": "compressors.drive:Drive", "missing": "no_such_module:Missing"}))
    assert (sorted(joined), "missing" in joined, joined["drive"]) == (["drive", "missing"], True, Drive)
    with pytest.raises(ModuleNotFoundError):
        joined["missing"]


def test_is_instance_knows_subclasses_and_ignores_namesakes():
    assert is_instance(type("Mine", (Drive,), {})(), "Eden", "Drive")
    assert not is_instance(type("Drive", (), {})(), "Drive")


def test_a_placeholder_is_no_codec_even_once_it_is_imported():
    with pytest.raises(WireError, match="not a packed array"):
        wire.compressor_of(Array("float32", (4,), f"robustcomp/{UnknownInner.name}/1", bytes(64)))
