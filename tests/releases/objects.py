"""Objects that a user may subclass, built by whichever release is imported.

`add_release` runs this module on a release's own code. The tests build the same objects with the current code.
"""

import functools
import inspect
import json
import tomllib
from pathlib import Path

import numpy as np
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_robustcomp import Settings
from flwr_robustcomp.compressors import COMPRESSORS
from flwr_robustcomp.simulations import InProcessGrid

SHAPES = {"weight": (6, 4), "bias": (4,)}

_ROBUST = 'compressor = "l1-sign"\nstrategy = { name = "robust-compressed", trim = 1 }\n'
TABLES = {
    "default": "",
    "robust-compressed": _ROBUST,
    "momentum": _ROBUST + 'step = "momentum"',
    "replica": _ROBUST + 'downlink = "replica"',
    "quantised": _ROBUST + 'downlink = "quantised"',
    "median": 'compressor = "l1-sign"\nstrategy = { name = "robust-compressed", trim = 1, rule = "median" }',
    "norm-threshold": 'compressor = "qsgd"\ngranularity = "array"\nstrategy = { name = "norm-threshold", trim = 1 }',
    "majority-vote": 'compressor = "sign"\nstrategy = "majority-vote"',
    "fed-adam": 'compressor = "tern-grad"\nstrategy = "fed-adam"',
    "fed-median": 'compressor = { name = "top-k", k = 9 }\nstrategy = "fed-median"',
    "random-k": 'compressor = { name = "random-k", k = 9 }\nstrategy = { name = "norm-threshold", trim = 0 }',
    "byz-ef21": 'compressor = "l1-sign"\nstrategy = "byz-ef21"',
    "node-momentum": 'compressor = { name = "random-k", k = 9 }\nstrategy = "node-momentum"',
}
"""Run config tables."""


def train(strategy, mod):
    """Return the model after two rounds of seven nodes, of which one fails and one sends a long update."""
    app = ClientApp(mods=[mod])

    @app.train()
    def _(message, context):
        node, round_ = context.node_config["partition-id"], message.content["config"]["server-round"]
        if node == 0:
            raise RuntimeError("this node fails")
        rng, length = np.random.RandomState([node, round_]), 9 if node == 1 else 1
        model = {name: array.numpy() for name, array in message.content["arrays"].items()}
        moved = ArrayRecord({name: torch.from_numpy(x - length * rng.normal(1, size=x.shape)) for name, x in model.items()})
        return Message(RecordDict({"arrays": moved, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

    @app.evaluate()
    def _(message, context):
        return Message(RecordDict({"metrics": MetricRecord({"num-examples": 1, "loss": 1.0})}), reply_to=message)

    initial = ArrayRecord({name: torch.ones(shape, dtype=torch.float64) for name, shape in SHAPES.items()})
    with InProcessGrid(app, 7) as grid:
        arrays = strategy.start(grid, initial, 2).arrays
    return np.concatenate([array.ravel() for array in arrays.to_numpy_ndarrays()]).tolist()


def federation(table):
    """Return a strategy and a mod."""
    settings = Settings.model_validate(tomllib.loads(table))
    return settings.make_strategy(), settings.make_mod()


def parts(root):
    """Return the objects of this package that a value holds, itself included."""
    found, seen, waiting = [], {}, [root]
    while waiting:
        if id(value := waiting.pop()) in seen:
            continue
        seen[id(value)] = value
        if isinstance(value, dict | list | tuple):
            waiting += value.values() if isinstance(value, dict) else value
        elif type(value).__module__.startswith("flwr_robustcomp."):
            found.append(value)
            waiting += state_of(value).values()
    return found


def state_of(value):
    """Return the attributes that an object itself holds."""
    slots = [name for cls in type(value).__mro__ for name in vars(cls).get("__slots__", ()) if not name.startswith("__")]
    return {name: getattr(value, name) for name in slots if hasattr(value, name)} | getattr(value, "__dict__", {})


def called_overrides(table):
    """Train with subclasses that override every public method; return each called ``Class.method``."""
    called, pair = set(), federation(table)

    def override(cls, name):
        @functools.wraps(getattr(cls, name), assigned=())
        def method(self, *args, **options):
            called.add(f"{cls.__name__}.{name}")
            return getattr(cls, name)(self, *args, **options)

        return method

    @functools.cache
    def subclass(cls):
        names = [name for name in dir(cls) if inspect.isfunction(inspect.getattr_static(cls, name)) and name[0] != "_"]
        return type(cls)(cls.__name__, (cls,), {"__module__": __name__, **{name: override(cls, name) for name in names}})

    strategy = pair[0]
    given = [getattr(strategy, name, None) for name in ("policy", "rule", "step", "arrivals")] + [
        *getattr(strategy, "filters", ())
    ]
    compressors = [part for part in parts(pair) if type(part) in COMPRESSORS.values()]
    for part in filter(lambda part: part is not None, (*pair, *given, *compressors)):
        object.__setattr__(part, "__class__", subclass(type(part)))
    train(*pair)
    return sorted(called)


def write():
    """Write into ``noted.json`` in the working directory which overrides the release calls."""
    overrides = {name: called_overrides(table) for name, table in TABLES.items()}
    Path("noted.json").write_text(json.dumps({"overrides": overrides}, indent=1))
