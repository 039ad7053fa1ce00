"""Small files and messages of every stored format, written by whichever release is imported.

`add_release` runs this module on a release's own code, so it uses only what every release offers. The tests replay the same
runs on the current code.
"""

import base64
import contextlib
import importlib.util
import json
import re
import shutil
import sys
import tomllib
from pathlib import Path
from unittest import mock

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.common.serde import recorddict_from_proto, recorddict_to_proto
from flwr.proto.recorddict_pb2 import RecordDict as Proto

from flwr_robustcomp import Checkpointed, Settings, configured_mod, wire
from flwr_robustcomp.compressors import COMPRESSORS
from flwr_robustcomp.simulations import InProcessGrid, Scenario, run_scenario

SHAPES = {"weight": (30, 20), "bias": (20,)}  # more than one bucket of 512
NODES = 5

VARIANTS = {
    "drive": ["", "rotate = false", "unbiased_scale = true"],
    "low-rank": ["rank = 2"],
    "non-zeros": ["", 'values = "drive"'],
    "qsgd": ["", 'coding = "fixed"', "levels = 4, contraction = false"],
    "random-k": ["k = 30", "ratio = 0.1, unbiased = true"],
    "sparse-ternary": ["k = 30", 'k = 30, coding = "fixed"'],
    "tern-grad": ["", 'coding = "fixed"', "contraction = false, clip = 2.5"],
    "top-k": [
        "k = 30",
        'k = 30, coding = "fixed"',
        'k = 30, values = "l1-sign"',
        'k = 30, values = "qsgd"',
        'k = 550, coding = "fixed", values = { name = "tern-grad", coding = "fixed" }',
    ],
}

MEAN = 'strategy = { name = "norm-threshold", trim = 0 }\n'
MEAN_BY_NAME = 'strategy = "norm-threshold"\n'  # as the stored federations up to 0.10.0 have it
_FILTERED = 'strategy = { name = "robust-compressed", trim = 1, filters = "multi-krum" }\n'
LOW_RANK_BY_SHAPE = '{ name = "by-shape", matrices = { name = "low-rank", rank = 1 }, vectors = "qsgd" }'
LOW_RANK_WITH_VECTORS = '{ name = "low-rank", rank = 1, vectors = "qsgd" }'
"""What the stored federations up to 0.10.0 have in its place."""

FEDERATIONS = {
    "default": "",
    "drive": 'compressor = "drive"\nerror_feedback = true\n' + _FILTERED,
    "l1-sign": 'compressor = "l1-sign"\n' + MEAN,
    "qsgd": 'compressor = "qsgd"\n' + _FILTERED,
    "tern-grad": 'compressor = "tern-grad"\n' + _FILTERED,
    "reported-norm": 'compressor = "tern-grad"\nstrategy = { name = "norm-threshold", trim = 1, norm = "reported" }',
    "low-rank": 'compressor = { name = "low-rank", rank = 1 }\ngranularity = "array"\n' + MEAN,
    "low-rank-vectors": f'compressor = {LOW_RANK_BY_SHAPE}\ngranularity = "array"\n' + MEAN,
    "replica": 'downlink = "replica"',
    "quantised": 'downlink = "quantised"',
    "byz-ef21": 'strategy = "byz-ef21"\ncompressor = "l1-sign"',
}
"""Run config tables. A release skips those that it has no settings for."""

_ROBUST = {"name": "robust-compressed", "step_size": 0.1}
_DIGITS = {"name": "digits", "hidden": 2}  # its updates have zeros
BASE = {
    "nodes": 7,
    "byzantine": 1,
    "rounds": 4,
    "problem": {"name": "least-squares", "samples": 70, "dimension": 16},
    "strategy": {"name": "norm-threshold", "trim": 1, "step_size": 0.1},
}
SCENARIOS = {
    "momentum": {"client_momentum": 0.9, "error_feedback": True, "compressor": {"name": "top-k", "k": 4}},
    "qsgd": {"compressor": "qsgd"},
    "tern-grad": {"compressor": "tern-grad"},
    "random-k": {"compressor": {"name": "random-k", "k": 4}},
    "filters": {"strategy": {**_ROBUST, "trim": 2}},
    "default-trim": {"strategy": _ROBUST, "attack": "scaling"},
    "no-trim": {"strategy": {**_ROBUST, "trim": 0}, "attack": "scaling"},
    "signs-of-zeros": {"problem": _DIGITS, "error_feedback": True},
    "drive-of-zeros": {"problem": _DIGITS, "compressor": "drive", "downlink": "dense"},
    "fed-adam": {"strategy": "fed-adam"},
    "replica": {"downlink": "replica"},
    "byz-ef21": {"strategy": {**_ROBUST, "name": "byz-ef21"}},
}
EXTENSIONS = [
    {"compressor": {"name": "loudest_block:LoudestBlock", "size": 4}},
    {"strategy": {"name": "my_rules:MedianLength", "step_size": 0.3}},
    {"strategy": {**_ROBUST, "filters": "my_rules:Peel", "trim": 1}},
    {"compressor": {"name": "top_block:TopBlock", "size": 4}},
    {"strategy": {**_ROBUST, "filters": "peel:Peel", "trim": 1}},
]
"""Scenarios that use the modules which a release's manual shows how to write."""

SUITE = """title = "Stored"
byzantine = [1]
compressors = ["tern-grad"]
seeds = [0, 1]
base = { nodes = 7, rounds = 4, problem = { name = "least-squares", samples = 70, dimension = 16 } }
strategies = [{ name = "norm-threshold", trim = 1, step_size = 0.3 }]
"""


class Stop(BaseException):
    pass


def run_config(table, prefix="robustcomp."):
    config = {}
    for key, value in (tomllib.loads(table) if isinstance(table, str) else table).items():
        config |= run_config(value, f"{prefix}{key}.") if isinstance(value, dict) else {prefix + key: value}
    return config


def to_text(content):
    return base64.b64encode(recorddict_to_proto(content).SerializeToString()).decode()


def from_text(text):
    return recorddict_from_proto(Proto.FromString(base64.b64decode(text)))


def fingerprint(*arrays):
    """Return four fixed projections, which stand in for arrays that would be large to store."""
    x = np.concatenate([np.asarray(array, np.float64).ravel() for array in arrays])
    return (np.random.RandomState(0).normal(size=(4, x.size)) @ x / np.sqrt(x.size)).tolist()


def update(node, round_, name):
    """Return a common direction plus noise; odd nodes have single zeros and rows of zeros, as trained updates do."""
    common, noise = (np.random.RandomState(seed).normal(size=SHAPES[name]) for seed in (0, [node, round_]))
    x = (common + 0.5 * noise).astype(np.float32)
    if node % 2:
        x[:3] = x[noise > 1] = 0
    return x


def client_app(*outer_mods):
    app = ClientApp(mods=[*outer_mods, configured_mod])

    @app.train()
    def train(message, context):
        node, round_ = context.node_config["partition-id"], message.content["config"]["server-round"]
        model = {name: array.numpy() for name, array in message.content["arrays"].items()}
        trained = {name: torch.from_numpy(array - update(node, round_, name)) for name, array in model.items()}
        metrics = MetricRecord({"num-examples": 1, "received": fingerprint(*model.values())})
        return Message(RecordDict({"arrays": ArrayRecord(trained), "metrics": metrics}), reply_to=message)

    return app


def initial_model():
    return ArrayRecord({name: torch.from_numpy(update(0, 0, name)) for name in SHAPES})


def federate(table, *outer_mods, rounds=2, wrap=lambda strategy: strategy, **options):
    """Run a federation; return the fingerprint of its model, and its reports."""
    config = run_config(table)
    strategy = Settings.from_run_config(config).make_strategy(fraction_evaluate=0.0, **options)
    with InProcessGrid(client_app(*outer_mods), NODES, run_config=config) as grid:
        result = wrap(strategy).start(
            grid, initial_model(), rounds, evaluate_fn=lambda round_, arrays: MetricRecord({"accuracy": round_ / 10})
        )
    return fingerprint(*result.arrays.to_numpy_ndarrays()), strategy.reports


def answer(content, table, state, node_config):
    """Return one client's reply to a training message."""
    context = Context(1, 7, node_config, state, run_config(table))
    return client_app()(Message(content, 7, "train"), context).content


def answer_with_folder(folder, state, round_):
    content = RecordDict({"arrays": initial_model(), "config": ConfigRecord({"server-round": round_})})
    return answer(content, 'compressor = "drive"', state, {"partition-id": 0, "robustcomp.state_folder": str(folder)})


def compressor(table):
    config = run_config(f'compressor = {table}\ngranularity = "array"\n{MEAN}')
    return Settings.from_run_config(config).make_compressor().for_round(3)


def run_until(scenario, checkpoint, last_round):
    def stop(record):
        if record["round"] > last_round:
            raise Stop

    with contextlib.suppress(Stop):
        run_scenario(scenario, checkpoint=checkpoint, observe=stop)


def curve(records):
    return [record.get("error", record.get("loss")) for record in records]


def _payloads():
    for name in COMPRESSORS:
        for parameters in VARIANTS.get(name, [""]):
            table = f'{{ name = "{name}"{parameters and ", "}{parameters} }}'
            q = compressor(table)
            for node, dtype in enumerate((torch.bfloat16, torch.float32)):
                payload = q.compress(torch.from_numpy(update(node, 0, "weight")).to(dtype), np.random.default_rng(node))
                record = RecordDict({"arrays": ArrayRecord({"x": wire.pack(payload, q)})})
                yield {"compressor": table, "sent": to_text(record), "decoded": fingerprint(q.decompress(payload).double())}


def _federation(table):
    requests, replies = [], [[] for _ in range(NODES)]

    def tape(message, context, call_next):
        if (node := context.node_config["partition-id"]) == 0:
            requests.append(to_text(message.content))
        reply = call_next(message, context)
        replies[node].append(to_text(reply.content))
        return reply

    model, _ = federate(table, tape)
    return {"table": table, "requests": requests, "replies": replies, "model": model}


def _is_offered(parse, settings):
    try:
        parse(settings)
    except ValueError as error:
        print(f"skipped: {str(error)[:100]}")
        return False
    return True


def record_alone(path):
    """Run a scenario as `flwr run` does with ``record=``."""
    from flwr_robustcomp.simulations import app

    config = Scenario.parse(BASE | {"rounds": 1}).to_run_config() | {"record": str(path)}
    with InProcessGrid(app.client_app, BASE["nodes"], run_config=config) as grid:
        app.server_app(grid, Context(1, 0, {}, RecordDict(), config))


def write_lone_files():
    """Write the ``record=`` file, and a privacy ledger of two replies, into the working directory."""
    record_alone(Path("record.jsonl").absolute())
    with contextlib.suppress(ImportError):
        from flwr_robustcomp.clients.mods.local_privacy import spend

        spend(Path("privacy-spent.txt"), 0.25, 4, earlier=1)


def write(checkout):
    """Write everything into the working directory, with the release's own results in ``expected.json``."""
    from flwr_robustcomp.cli import main

    expected = {"payloads": list(_payloads()), "federations": {}, "scenarios": {}}
    for name, table in FEDERATIONS.items():
        if _is_offered(Settings.from_run_config, run_config(table)):
            expected["federations"][name] = _federation(table)
    for name, changes in SCENARIOS.items():
        if _is_offered(lambda fields: run_scenario(Scenario.parse(fields)), BASE | changes):
            scenario = Scenario.parse(BASE | changes)
            run_until(scenario, f"checkpoints/{name}", 2)
            expected["scenarios"][name] = {"fields": BASE | changes, "curve": curve(run_scenario(scenario))}
    federate(FEDERATIONS["qsgd"], rounds=1, wrap=lambda strategy: Checkpointed(strategy, "app-checkpoint"))

    Path("suite.toml").write_text(SUITE)
    arguments = "robustcomp compare suite.toml --jobs 1 --out comparison".split()
    with mock.patch.object(sys, "argv", arguments), mock.patch("platform.platform", str), contextlib.suppress(SystemExit):
        main()
    Path("comparison/report.html").unlink()  # `report` makes these again
    shutil.rmtree("comparison/tables-and-figures")

    if importlib.util.find_spec("flwr_robustcomp.observers"):  # deployment records and state folders came together
        from flwr_robustcomp.observers import Recorder

        federate("", on_round=Recorder("deployment"))
        folder, state = Path("state").absolute(), RecordDict()
        answer_with_folder(folder, state, 1)
        expected["state"] = {"context": to_text(state), "reply": to_text(answer_with_folder(folder, state, 2))}

    manual = "".join(page.read_text("utf-8") for page in sorted(checkout.glob("docs/**/*.md")))
    for name, source in re.findall(r"^```python\n# (\w+)\.py\n(.*?)^```", manual, re.S | re.M):
        if f"{name}:" in str(EXTENSIONS):
            Path(f"{name}.py").write_text(source, "utf-8")
    sys.path.insert(0, str(Path.cwd()))
    expected["extensions"] = [
        {"fields": BASE | changes, "curve": curve(run_scenario(Scenario.parse(BASE | changes)))}
        for changes in EXTENSIONS
        if _is_offered(lambda fields: run_scenario(Scenario.parse(fields)), BASE | changes)
    ]
    Path("expected.json").write_text(json.dumps(expected, indent=1))
