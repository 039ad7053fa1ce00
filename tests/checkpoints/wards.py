"""A tiny federation for tests of rollbacks: sites that can break, a SuperLink that names them, and a disk that can fail."""

import errno
import itertools
import os
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import SimpleNamespace

import numpy as np
import pytest
from flwr import serverapp
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg

from flwr_robustcomp import Checkpointed, configured_mod, configured_strategy
from flwr_robustcomp.clients import LocalPrivacy
from flwr_robustcomp.component import flatten
from flwr_robustcomp.simulations import InProcessGrid
from tests.support.federation import noise, record, values

FIRST = 1000  # the node id of site 0
SHAPE = (24,)
GOAL = noise(1, shape=SHAPE)
HAS_ACCOUNTANT = hasattr(DifferentialPrivacyServerSideFixedClipping, "privacy_spent")
needs_accountant = pytest.mark.skipif(not HAS_ACCOUNTANT, reason="this Flower has no accountant")

RATES = {None: 0.2, "huge": 200.0, "backwards": -2.0, "idle": 0.0, "nan": np.nan}
"""The share of the way to its optimum that a site goes, by its bug."""


class Crash(BaseException):
    """The end of the server's process."""


class Accountant:
    """Each published model costs an epsilon of 1."""

    def __init__(self, nodes, budget):
        self.num_releases = 0
        relation, sampling = serverapp.NeighboringRelation.ADD_OR_REMOVE_ONE, serverapp.SamplingMethod.NO_AMPLIFICATION
        self.config = serverapp.PrivacyConfig(1e-5, nodes, relation, sampling, max_epsilon=float(budget))

    def compose(self, event, count=1):
        self.num_releases += count

    def would_exceed(self, event, count=1):
        return self.num_releases + count > self.config.max_epsilon

    def get_privacy_spent(self, delta=None):
        return serverapp.PrivacySpent(float(self.num_releases), 1e-5, self.num_releases, "sum")

    def state_dict(self):
        return {"releases": self.num_releases}

    def load_state_dict(self, state):
        self.num_releases = state["releases"]


@dataclass
class Wards:
    """An app with the plugin's ``table``. ``bugs`` maps sites to keys of `RATES`, and ``trained`` logs (round, site)."""

    sites: int = 5
    table: dict = field(default_factory=dict)
    sampled: int = 0
    privacy: str = ""  # "server" for an accountant, or "nodes" for `LocalPrivacy`
    budget: int = 1000
    keep: int = 8
    every: int = 1
    bugs: dict = field(default_factory=dict)
    trained: list = field(default_factory=list)

    @property
    def config(self):
        return flatten({"robustcomp": self.table}) if self.table else {}

    def grid(self):
        mods = [configured_mod]
        if self.privacy == "nodes":
            mods.append(LocalPrivacy(epsilon=np.inf, replies=self.budget, clipping_norm=1e6))
        app = ClientApp(mods=mods)

        @app.train()
        def train(message, context):
            round_, site = message.content["config"]["server-round"], context.node_config["partition-id"]
            self.trained.append((round_, site))
            w = values(message.content["arrays"])["w"]
            new = w + np.float32(RATES[self.bugs.get(site)]) * (GOAL + 0.1 * noise(2, site, round_, shape=SHAPE) - w)
            metrics = MetricRecord({"num-examples": 10, "site": site})
            return Message(RecordDict({"arrays": record({"w": new}), "metrics": metrics}), reply_to=message)

        return InProcessGrid(app, self.sites, run_config=self.config)

    def stock(self, kind=FedAvg, **options):
        """Return the app's own strategy."""
        size = self.sampled or self.sites
        strategy = kind(fraction_train=(size + 0.5) / self.sites if self.sampled else 1.0, fraction_evaluate=0.0, **options)
        if self.privacy != "server":
            return strategy
        accountant = Accountant(self.sites, self.budget)
        return DifferentialPrivacyServerSideFixedClipping(strategy, 1e-3, 5.0, size, accountant=accountant)

    def server(self, folder, strategy=None):
        strategy = strategy or configured_strategy(self.stock(), self.config)
        return Checkpointed(strategy, folder, keep=self.keep, every=self.every)

    def start(self, server, rounds, grid=None, watch=lambda round_, arrays: None):
        """Run up to a round; return the model. ``watch`` sees each model that the server publishes."""

        def evaluate(round_, arrays):
            watch(round_, arrays)
            distance = np.linalg.norm(values(arrays)["w"].astype(np.float64) - GOAL)
            return MetricRecord({"accuracy": float(1 / (1 + distance))})

        result = server.start(grid or self.grid(), record({"w": np.zeros(SHAPE, np.float32)}), rounds, evaluate_fn=evaluate)
        return values(result.arrays)["w"]

    def run(self, folder, rounds, grid=None, **options):
        """Start a new server; return its reports."""
        server = self.server(folder)
        self.start(server, rounds, grid, **options)
        return server.strategy.reports


def superlink(grid, names, keys=None):
    """Return a Grid whose nodes outlive the server. The dicts ``names`` and ``keys``, by site, may change at any time.

    The sites of ``names`` are connected, and one whose name is None is missing from the lookup. An exception is raised by it.
    """

    class SuperLink(Grid):
        set_run = create_message = None
        run = grid.run

        def get_node_ids(self):
            return [FIRST + site for site in names]

        def get_nodes(self):
            for site, name in names.items():
                if isinstance(name, Exception):
                    raise name
                if name is not None:
                    key = (keys or {}).get(site, b"")
                    yield SimpleNamespace(node_id=FIRST + site, public_key=key, owner_aid="a", owner_name="ward", name=name)

        def push_messages(self, messages):
            return grid.push_messages(messages)

        def pull_messages(self, message_ids):
            return grid.pull_messages(message_ids)

        def send_and_receive(self, messages, *, timeout=None):
            return grid.send_and_receive(messages, timeout=timeout)

    return SuperLink()


_NEED_SPACE = ("fsync", "link", "mkdir", "replace")


@contextmanager
def failing_disk(fault, after):
    """Let the calls that change the disk fail from number ``after`` on. After a "crash" all do, so nothing is cleaned up.

    A "full" disk still deletes. Yields a state, whose ``failed`` says whether it came to that, and which can be ``paused``.
    """
    calls = itertools.count()
    state = SimpleNamespace(failed=False, paused=False)

    def failing(name, function):
        def call(*args, **options):
            if not state.paused and next(calls) >= after:
                state.failed = True
                if fault == "crash":
                    raise Crash
                if name in _NEED_SPACE:
                    raise OSError(errno.ENOSPC, "No space left on device")
            return None if name == "fsync" else function(*args, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in (*_NEED_SPACE, "unlink", "rmdir"):
            patch.setattr(os, name, failing(name, getattr(os, name)))
        yield state
