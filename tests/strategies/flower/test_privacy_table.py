"""Every wrapper, strategy, setting and model against the table of docs/reference/privacy.md.

Where it says yes, one node moves the model by no more than the noise assumes. Where it says no, no node trains.
"""

import functools
import inspect
import re
import tomllib
import warnings
from dataclasses import dataclass, field, fields, replace

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.client import mod as old_mods
from flwr.clientapp import ClientApp
from flwr.clientapp import mod as new_mods
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import Server, ServerApp, ServerAppComponents, ServerConfig, SimpleClientManager
from flwr.server import strategy as old
from flwr.serverapp import strategy as new

import flwr_robustcomp as ours
from flwr_robustcomp import Arrivals, Checkpointed, ConfigurationError, Policy, Settings, configured_mod, configured_strategy
from flwr_robustcomp.component import parameters_of
from flwr_robustcomp.defence.stages.limits import NormLimit
from flwr_robustcomp.simulations import InProcessGrid, run_server_app
from flwr_robustcomp.strategies.registry import OURS
from tests.docs.blocks import ROOT
from tests.support.federation import record, values

pytestmark = pytest.mark.slow

NODES, CLIP = 6, 0.5
COLUMNS = SERVER, CLIENT, AROUND = "Server clips", "Nodes clip", "Around `NormThreshold`"
APIS = {"new": new, "old": old}
FIXED = "DifferentialPrivacyClientSideFixedClipping"


def _table():
    text = (ROOT / "docs/reference/privacy.md").read_text(encoding="utf-8")
    lines = text[text.index("| Part |") :].split("\n\n")[0].splitlines()
    head, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in lines)
    return [dict(zip(head, row, strict=True)) for row in rows]


TABLE = _table()


def listed(part):
    return [choice for row in TABLE if row["Part"] == part for choice in re.findall("`(.+?)`", row["Choice"])]


def verdict(part, choice, column, api="new"):
    """Return whether the table allows a choice; None if the question does not arise."""
    rows = [row for row in TABLE if row["Part"] == part]
    named = [row for row in rows if f"`{choice}`" in row["Choice"]]
    (row,) = named or [row for row in rows if row["Choice"].startswith("any other")]
    return {"yes": True, "no": False, "yes, in the new API": api == "new", "\N{EN DASH}": None}[row[column]]


def _classes(api):
    found = {name: cls for name, cls in vars(api).items() if inspect.isclass(cls) and issubclass(cls, api.Strategy)}
    return {name: cls for name, cls in found.items() if not inspect.isabstract(cls) and name != "FedOpt"}


def _is_wrapper(cls):
    return "strategy" in inspect.signature(cls).parameters


WRAPPERS = [(api, name) for api, module in APIS.items() for name, cls in _classes(module).items() if _is_wrapper(cls)]
PLACES = [
    (api, name, column)
    for api, name in WRAPPERS
    for column in COLUMNS
    if verdict("wrapper", name, column, api)  # the other parts are tried wherever the wrapper itself is allowed
]
ARGUMENTS = {
    "noise_multiplier": 0.0,
    "clipping_norm": CLIP,
    "initial_clipping_norm": CLIP,
    "clip_norm": CLIP,
    "init_clip_norm": CLIP,
    "proximal_mu": 0.1,
    "client_learning_rate": 0.1,
    "fraction_evaluate": 0.0,
    "min_fit_clients": NODES,
    "min_available_clients": NODES,
}


def build(cls, **arguments):
    known = inspect.signature(cls).parameters
    with warnings.catch_warnings(action="ignore"):  # Flower has deprecated some
        return cls(**{name: value for name, value in (ARGUMENTS | arguments).items() if name in known})


@dataclass(frozen=True)
class Run:
    """One round, in which all nodes but the first move an entry of their own as far as they may."""

    api: str
    wrapper: str
    column: str
    holds: object = None  # builds the strategy inside the wrapper
    settings: dict = field(default_factory=dict)
    options: dict = field(default_factory=dict)
    arrays: dict = field(default_factory=dict)
    host: object = configured_strategy
    outside: object = lambda strategy: strategy
    trained: list = field(default_factory=list, init=False)

    @property
    def config(self):
        return {f"robustcomp.{key}": value for key, value in ({"compressor": "identity"} | self.settings).items()}

    @property
    def model(self):
        return {"w": np.zeros((2, 64), "f4")} | self.arrays

    @property
    def sampled(self):
        return NODES - 2 if self.column == AROUND else NODES

    def strategy(self):
        api = APIS[self.api]
        initial = ndarrays_to_parameters(list(self.model.values()))
        if self.holds is not None:
            inner = self.holds(initial)
        elif self.column == AROUND:
            config = {"robustcomp.strategy.name": "norm-threshold", "robustcomp.strategy.trim": 0} | self.config
            inner = Settings.from_run_config(config).make_strategy(fraction_evaluate=0.0, **self.options)
        else:
            inner = build(api.FedAvg, initial_parameters=initial)
        if not isinstance(inner, api.Strategy):
            inner = ours.OldStrategy(inner, initial_parameters=initial)
        private = build(getattr(api, self.wrapper), strategy=inner, num_sampled_clients=self.sampled)
        if self.column == AROUND:
            return self.outside(private), inner
        return self.outside(self.host(private, self.config, **self.options)), None

    def train(self, node, model, length):
        self.trained.append(node)
        w = model["w"].copy()
        w[0, node] += length if node == 0 else 3 * CLIP
        return model | {"w": w}, 1000 if node == 0 else 1

    def mods(self):
        if "ClientSide" not in self.wrapper:
            return [configured_mod]
        module = old_mods if self.api == "old" else new_mods
        return [configured_mod, module.adaptiveclipping_mod if "Adaptive" in self.wrapper else module.fixedclipping_mod]

    def result(self, length):
        """Return the weights after a round in which the first node moves by ``length``."""
        strategy, enclosed = self.strategy()
        if self.api == "old":
            return self._old_result(strategy, length)
        app = ClientApp(mods=self.mods())

        @app.train()
        def train(message, context):
            model, size = self.train(context.node_config["partition-id"], values(message.content["arrays"]), length)
            content = {"arrays": record(model), "metrics": MetricRecord({"num-examples": size})}
            return Message(RecordDict(content), reply_to=message)

        with InProcessGrid(app, NODES, run_config=self.config) as grid:
            begun = enclosed.begin(grid) if hasattr(enclosed, "begin") and not isinstance(strategy, Checkpointed) else grid
            return values(strategy.start(begun, record(self.model), num_rounds=1).arrays)["w"]

    def _old_result(self, strategy, length):
        run = self

        class Client(NumPyClient):
            def __init__(self, node):
                self.node = node

            def fit(self, weights, config):
                model, size = run.train(self.node, dict(zip(run.model, weights, strict=True)), length)
                return list(model.values()), size, {}

        app = ClientApp(lambda context: Client(context.node_config["partition-id"]).to_client(), mods=self.mods())
        server = Server(client_manager=SimpleClientManager(), strategy=strategy)
        with InProcessGrid(app, NODES, run_config=self.config) as grid:
            server.client_manager().partition_of = grid.partition_of
            run_server_app(ServerApp(server_fn=lambda _: ServerAppComponents(server=server, config=ServerConfig(1))), grid)
        return parameters_to_ndarrays(server.parameters)[0]

    def check(self, allowed, subject=None):
        """Check a verdict. A refusal names the wrapper, or a ``subject`` that is also refused without one."""
        if allowed is None:
            return
        if not allowed:
            with pytest.raises(ConfigurationError, match="|".join(filter(None, [self.wrapper, subject]))):
                self.result(CLIP)
            assert not self.trained
            return
        without = self.result(1e-4)
        assert np.linalg.norm(without) > 0.01
        for length in (0.9 * CLIP, 30 * CLIP):
            assert np.linalg.norm(self.result(length) - without) <= 1.005 * CLIP / self.sampled


def places(apis=APIS, columns=COLUMNS):
    chosen = [place for place in PLACES if place[0] in apis and place[2] in columns]
    return pytest.mark.parametrize("run", [Run(*place) for place in chosen], ids=["-".join(place) for place in chosen])


@pytest.mark.parametrize("column", COLUMNS)
@pytest.mark.parametrize(("api", "name"), WRAPPERS)
def test_wrappers(api, name, column):
    Run(api, name, column).check(verdict("wrapper", name, column, api))


@places(columns=(SERVER, CLIENT))
def test_flowers_strategies_inside_the_wrapper(run):
    for name, cls in _classes(APIS[run.api]).items():
        inner = build(APIS[run.api].FedAvg)

        def holds(initial, cls=cls, inner=inner):
            return build(cls, initial_parameters=initial, strategy=inner, num_sampled_clients=NODES)

        replace(run, holds=holds).check(verdict("it holds", name, run.column), "must average arrays")


def _ours(name, _):
    config = {"robustcomp.strategy.name": name} | ({} if name == "majority-vote" else {"robustcomp.compressor": "identity"})
    return Settings.from_run_config(config).make_strategy(fraction_evaluate=0.0)


@places()
def test_our_strategies_inside_the_wrapper(run):
    held = {cls.__name__: _ours(name, None) for name, cls in OURS.items()}
    held["configured_strategy"] = configured_strategy(new.FedAvg(), {"robustcomp.strategy.name": "norm-threshold"})
    held["Decompressed"] = ours.Decompressed(new.FedAvg(), compressor=ours.Drive())
    for name, strategy in held.items():
        allowed = verdict("it holds", name, run.column)
        if not allowed:  # `test_wrappers` has the one that is allowed
            replace(run, holds=lambda _, strategy=strategy: strategy).check(allowed, "has the plugin already")


@places()
def test_defences(run):
    for name in [*OURS, "fed-avg", "krum"]:
        settings = {"strategy.name": name, "compressor": "sign" if name == "majority-vote" else "identity"}
        replace(run, settings=settings).check(verdict("defence", name, run.column))


NAMED = {
    "compressor": {"compressor": "l1-sign"},
    "granularity": {"granularity": "array"},
    "uncompressed": {"uncompressed": "*bias"},
    "radius": {"strategy.radius": 0.1},
    "seed": {"strategy.seed": 1},
    "norm": {"strategy.name": "norm-threshold", "strategy.norm": "reported", "strategy.trim": 1},
    "norm_order": {"strategy.name": "norm-threshold", "strategy.norm_order": 1, "strategy.trim": 1},
    "on_round": {"on_round": lambda report: None},
    "FedAvg": {},
    "policy.quorum": {"policy.quorum": 0.5},
    "policy.patience": {"policy.patience": 2},
    "policy.quarantine_after": {"policy.quarantine_after": 1},
    "policy.quarantine_rounds": {"policy.quarantine_rounds": 2},
    "policy.models_per_reply": {"policy.models_per_reply": 8},
    "policy.keep_best": {"policy.keep_best": "loss"},
    "policy.stop_after": {"policy.keep_best": "loss", "policy.stop_after": 2},
    "arrivals.deadline": {"arrivals.deadline": 600.0},
    "arrivals.surplus": {"arrivals.surplus": 0.1},
    "arrivals.straggler_factor": {"arrivals.straggler_factor": 20.0},
    "arrivals.memory_limit": {"arrivals.memory_limit": 1.0},
    "arrivals.require_download_limits": {"arrivals.require_download_limits": False},
    "roster": {"strategy.roster": '{partition-0 = {name = "a"}}'},
    "root": {"root": lambda server_round, arrays: arrays},
}
"""A value for each setting that the table names without one."""

UNLISTED = [
    "strict = true",
    'weighting = "vouched"',
    'filters = "norm+norm-limit"',
    "length_screen = 5",
    "sketch = 64",
    "memory = 0.5",
    "roster = '{partition-0 = {examples = 9}}'",
    "roster = '{partition-0 = {trusted = true}}'",
    "policy.rejected_spend_trim = true",
    "arrivals.asynchronous = true",
    "stages",
]


def _setting(choice):
    """Return the run config's keys and the keywords for a choice."""
    if choice == "stages":
        return {}, {"stages": {"norm-limit": NormLimit()}}
    if choice in NAMED:
        given = NAMED[choice]
        return ({}, given) if any(map(callable, given.values())) else (given, {})
    key, value = choice.split(" = ", 1)
    if "." not in key and key not in ("downlink", "step"):
        key = f"strategy.{key}"
    return {key: tomllib.loads(f"value = {value}")["value"]}, {}


def _exists(choice, run):
    """Whether an allowed choice is a setting of this run at all."""
    if run.api == "old":
        return choice != 'downlink = "replica"'
    return not (run.column == AROUND and choice == "seed")


@places()
@pytest.mark.parametrize("choice", [*listed("setting"), *UNLISTED])
def test_settings(run, choice):
    settings, options = _setting(choice)
    allowed = verdict("setting", choice, run.column)
    if run.api == "old" and choice.startswith("arrivals.") and choice != "arrivals.memory_limit":
        allowed = False  # that API's server ends the rounds, with or without a wrapper
    if not allowed or _exists(choice, run):
        replace(run, settings=settings, options=options).check(allowed, choice.split(" = ")[0])


def test_every_setting_is_tried():
    tried = {choice.split(" = ")[0] for choice in [*listed("setting"), *UNLISTED]} | {"policy", "arrivals"}
    names = {parameter.name for cls in (ours.RobustCompressed, ours.NormThreshold) for parameter in parameters_of(cls)}
    names -= {*inspect.signature(new.FedAvg).parameters, "weight_required"}
    names |= {f"{cls.__name__.lower()}.{each.name}" for cls in (Policy, Arrivals) for each in fields(cls)}
    assert names <= tried


ARRAYS = {
    "float32": np.ones(3, "f4"),
    "float64": np.ones(3, "f8"),
    "float16": np.ones(3, "f2"),
    "scalar": np.array(1, "f4"),
    "buffer": np.zeros(3, "f4"),
    "integers": np.array(0),
    "booleans": np.ones(3, bool),
    "complex": np.ones(3, "c8"),
}


@places()
@pytest.mark.parametrize("choice", listed("model"))
def test_models(run, choice):
    name = "bn.running_mean" if choice == "buffer" else "other"
    replace(run, arrays={name: ARRAYS[choice]}).check(verdict("model", choice, run.column))


def test_buffers_that_the_nodes_would_detect_are_refused_around_the_threshold():
    for arrays in ({"bn/mean": np.zeros(3, "f4"), "bn/var": np.ones(3, "f4")}, {"least": np.full(1, np.inf, "f4")}):
        Run("new", FIXED, AROUND, arrays=arrays).check(allowed=False)


class Passing(new.Strategy):
    """An app's wrapper."""

    def __init__(self, strategy, attribute="strategy"):
        setattr(self, attribute, strategy)
        self.attribute = attribute

    def summary(self):
        pass

    def configure_train(self, *args):
        return getattr(self, self.attribute).configure_train(*args)

    def aggregate_train(self, *args):
        return getattr(self, self.attribute).aggregate_train(*args)

    def configure_evaluate(self, *args):
        return []

    def aggregate_evaluate(self, *args):
        return None


def _decompressed(private, config, **options):
    cls = ours.DecompressedFit if isinstance(private, old.Strategy) else ours.Decompressed
    return cls(private, compressor=Settings.from_run_config(config).make_compressor(), **options)


@places(columns=(SERVER, CLIENT))
def test_without_a_defence(run):
    undefended = replace(run, host=_decompressed)
    undefended.check(allowed=True)
    replace(undefended, holds=lambda _: APIS[run.api].FedMedian()).check(verdict("it holds", "FedMedian", run.column))
    replace(undefended, options={"step_size": 2.0}).check(verdict("setting", "step_size = 2.0", run.column))


@places(["new"])
def test_checkpoints_and_the_apps_wrappers_change_no_verdict(run, tmp_path):
    folders = (tmp_path / str(number) for number in range(9))
    variants = [
        replace(run, outside=lambda strategy: Checkpointed(strategy, next(folders))),
        replace(run, outside=Passing),
        replace(run, host=lambda private, config: configured_strategy(Passing(private), config)),
    ]
    for variant in variants:
        variant.check(allowed=True)
        unsafe = functools.partial(_ours, "robust-compressed") if run.column == AROUND else lambda _: Passing(new.FedMedian())
        replace(variant, holds=unsafe).check(allowed=False)


@places(["new"])
def test_a_wrapper_under_another_attribute_is_refused(run):
    if run.column == AROUND:
        hidden = replace(run, holds=lambda _: Passing(_ours("robust-compressed", None), "inner"))
    else:
        hidden = replace(run, host=lambda private, config: configured_strategy(Passing(private, "inner"), config))
    hidden.check(allowed=False)


def test_a_setting_that_is_changed_after_construction_is_refused():
    def changed(private, config):
        strategy = configured_strategy(private, config)
        strategy.length_screen = 5.0
        return strategy

    Run("new", FIXED, CLIENT, host=changed).check(allowed=False)
