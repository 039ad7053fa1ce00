"""Rounds of given updates against the default defence, and what its stages see of them."""

import numpy as np
import torch
from flwr.app import ConfigRecord
from flwr.clientapp import ClientApp

from flwr_robustcomp import (
    Identity,
    RobustCompressed,
    from_arrays,
    to_arrays,
)
from flwr_robustcomp.defence.survivors import RelaxedLimits
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies import Stage, default_defence
from tests.support.federation import noise
from tests.support.rounds import answer

D = 2000


class Run:
    """Plays rounds of given updates, and carries the model on."""

    def __init__(self, compressor=None, connected=None, **options):
        self.compressor = compressor or Identity()
        self.granularity = "array" if self.compressor.wants_matrices else "model"
        self.options = {"compressor": self.compressor, "granularity": self.granularity, "seed": 0, **options}
        self.strategy = RobustCompressed(**self.options)
        self.connected = connected
        self.model = {"w": torch.zeros(40, D // 40)}
        self.round_ = 0

    def play(self, rows, claims=None):
        self.round_ += 1
        strategy = self.strategy
        if self.connected:
            strategy.fraction_train = 1e-9
            strategy.min_train_nodes = len(rows)
            strategy.history.sampling.seed = 0
        grid = InProcessGrid(ClientApp(), self.connected or len(rows))
        messages = strategy.configure_train(self.round_, to_arrays(self.model), ConfigRecord(), grid)
        messages = sorted(messages, key=lambda message: message.metadata.dst_node_id)
        form = {"model": self.model, "round_": self.round_, "granularity": self.granularity}
        replies = [
            answer(message, torch.tensor(row).float(), self.compressor, metrics={"num-examples": int(claim)}, **form)
            for message, row, claim in zip(messages, rows, [9] * len(rows) if claims is None else claims, strict=True)
        ]
        before = self.model
        self.model = from_arrays(strategy.aggregate_train(self.round_, replies)[0])
        self.report = strategy.reports[-1]
        return (before["w"].double() - self.model["w"]).numpy().ravel()

    def resume(self):
        state = self.strategy.state()
        self.strategy = RobustCompressed(**self.options)
        self.strategy.restore(state)

    @property
    def shares(self):
        return np.array([*self.report.survived.values()])


def iid(round_, m=10):
    return 0.7 + noise(round_, shape=(m, D))


def survivors_of(rows, strict=False, **options):
    """Return what the default's stages leave of a round, on a model that is not small. Its last 1,000 entries are an array."""
    seen = []

    class Last(Stage):
        name = "last"

        def __call__(self, survivors, state):
            seen.append(survivors)
            return survivors, state

    run = Run(filters=[*default_defence(strict=strict), Last()], **options)
    run.model = {"w": torch.zeros(9 * D - 1000), "head": torch.zeros(1000)}
    run.play(rows)
    return seen[0]


def spied():
    """Return the default with a stage that notes in each round whether it is lenient, and these notes."""
    seen = []

    class Spy(Stage):
        name = "spy"

        def __call__(self, survivors, state):
            seen.append(RelaxedLimits in survivors.notes)
            return survivors, state

    return [*default_defence(), Spy()], seen


def converging(opposition, round_, at_first=0.5):
    """Return the updates of five sites whose agreement fades. From round 5 on, the first opposes the others."""
    rows = noise(round_, shape=(5, D))
    rows[1:] += 3 if round_ < 5 else 0.7
    rows[0] += at_first if round_ < 5 else -opposition
    return rows
