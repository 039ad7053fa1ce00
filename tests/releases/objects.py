"""Objects that a user may pickle or subclass, built by whichever release is imported.

`add_release` runs this module on a release's own code. The tests build the same objects with the current code.
"""

import dataclasses
import functools
import inspect
import json
import pickle
import tomllib
from pathlib import Path

import numpy as np
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_robustcomp import Checkpointed, L1Sign, Settings, clients
from flwr_robustcomp.compressors import COMPRESSORS
from flwr_robustcomp.filters import FILTERS
from flwr_robustcomp.simulations import InProcessGrid, Scenario

try:
    from flwr_robustcomp.simulations.scenario.suite import Suite
except ImportError:
    from flwr_robustcomp.simulations.suite import Suite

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
    "random-k": 'compressor = { name = "random-k", k = 9 }\nstrategy = "norm-threshold"',
    "byz-ef21": 'compressor = "l1-sign"\nstrategy = "byz-ef21"',
    "node-momentum": 'compressor = { name = "random-k", k = 9 }\nstrategy = "node-momentum"',
}
"""Run config tables. A release skips those that it has no settings for."""

SCENARIO = {"nodes": 5, "byzantine": 1, "rounds": 2, "problem": {"name": "least-squares", "samples": 20, "dimension": 4}}
_ARGUMENTS = {"low-rank": {"rank": 1}, "random-k": {"k": 3}, "sparse-ternary": {"k": 3}, "top-k": {"k": 3}}
_MODS = {"ClientMomentum": [0.9], "GaussianNoise": [], "PAGE": [0.5], "Scaling": [], "SignFlip": [], "Zero": []}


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


def federation(table, *, used=False):
    """Return a strategy and a mod."""
    settings = Settings.model_validate(tomllib.loads(table))
    pair = settings.make_strategy(), settings.make_mod()
    if used:
        train(*pair)
    return pair


def builders():
    """Return what builds each object, by kind and name."""
    found = {
        "reports": lambda: federation(_ROBUST, used=True)[0].reports,
        "scenario": lambda: Scenario.parse(SCENARIO),
        "suite": lambda: Suite.model_validate({"title": "A", "base": SCENARIO, "strategies": [{"name": "norm-threshold"}]}),
        "settings": lambda: Settings.model_validate(tomllib.loads(_ROBUST)),
        "payload": lambda: L1Sign().compress(torch.arange(1.0, 9.0)),
        "checkpointed": lambda: (Checkpointed(federation(_ROBUST)[0], "checkpoint"), federation(_ROBUST)[1]),
        "spectral": lambda: FILTERS["spectral"](1, 3.0, 2.0),
    }
    for name, table in TABLES.items():
        found |= {f"{age}.{name}": functools.partial(federation, table, used=age == "used") for age in ("new", "used")}
    found |= {f"compressor.{name}": functools.partial(cls, **_ARGUMENTS.get(name, {})) for name, cls in COMPRESSORS.items()}
    found |= {f"filter.{name}": cls for name, cls in FILTERS.items()}
    return found | {f"mod.{name}": lambda name=name: getattr(clients, name)(*_MODS[name]) for name in _MODS}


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


def called_overrides(table, only=None):
    """Train with subclasses that override every public method, or ``only`` these; return each called ``Class.method``."""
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
        names = [name for name in names if only is None or f"{cls.__name__}.{name}" in only]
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
    """Write the pickles into the working directory, and into ``noted.json`` what the release did with the objects."""
    noted = {"models": {}, "overrides": {}}
    for name, build in builders().items():
        try:
            data = pickle.dumps(value := build(), protocol=4)
        except (AttributeError, TypeError, ValueError, pickle.PicklingError) as error:
            print(f"skipped {name}: {str(error)[:100]!r}")
            continue
        Path(f"{name}.pickle").write_bytes(data)
        if name == "reports":
            noted["reports"] = [
                {field.name: repr(getattr(one, field.name)) for field in dataclasses.fields(one)} for one in value
            ]
        if name.startswith(("new.", "used.")):
            noted["models"][name] = train(*pickle.loads(data))
        if name.startswith("new."):
            noted["overrides"][name[4:]] = called_overrides(TABLES[name[4:]])
    Path("noted.json").write_text(json.dumps(noted, indent=1))
