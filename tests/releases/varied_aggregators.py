"""`Aggregator`s with the settings that the frozen pickles lack. A release's own code runs this module's `write`."""

import pickle
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch

from flwr_robustcomp import Aggregator, Filter
from flwr_robustcomp.filters import MultiKrum
from tests.releases.aggregators import PICKLED_AFTER, SHAPES, SIZES, updates

try:
    from flwr_robustcomp.defence.stages import STAGES
except ImportError:  # releases up to 1.0.0 run this file too
    from flwr_robustcomp.strategies.defence.default import STAGES

Stage = STAGES["reputation"].__base__


@dataclass(frozen=True)
class Slowing(Stage):
    pace: float = 0.9
    name = "slowing"

    def __call__(self, survivors, state):
        factor = state.get("factor", np.array(1.0)) * self.pace
        return survivors.scaled(np.full_like(survivors.array_norms, factor), self.name), {"factor": factor}


class OwnReputation(STAGES["reputation"]):
    name = "own-reputation"


@dataclass(frozen=True)
class Wrapping(Filter):
    inner: Filter = None
    name = "wrapping"

    def combine(self, vectors, trim):
        return self.inner.combine(vectors, trim)


class Labelled(Aggregator):
    def __init__(self, **options):
        super().__init__(**options)
        self.label = "mine"


EARLIER = "opposition+length-clipping+array-clipping+coordinate-clipping+excess+extrapolation"

OPTIONS = {
    "subclass": {},
    "momentum": {"momentum": True},
    "strict momentum": {"momentum": True, "strict": True},
    "sampled": {},
    "state dicts": {},
    "own stages": {"stages": {"slowing": Slowing(pace=0.8), "reputation": OwnReputation(memory=0.9)}},
    "changed": {"stages": {"norm-limit": False, "reputation": {"memory": 0.5}}},
    "own filter": {"trim": 2, "filters": [Wrapping(2, MultiKrum(2))]},
    "opposition": {"filters": "opposition+array-clipping"},
    "earlier": {"filters": EARLIER},
}


def step(name, aggregate, round_):
    rows = updates(round_)
    if name.endswith("momentum"):  # the updates cancel
        return aggregate(rows - 0.9 * rows.mean(0), sizes=SIZES)
    if name == "sampled":
        nodes = [node for node in range(len(rows)) if (node + round_) % 5]
        return aggregate(rows[nodes], nodes=[f"site {node}" for node in nodes])
    if name == "state dicts":
        models = [{"weight": row[:480].reshape(SHAPES[0]), "bias": row[480:]} for row in rows]
        models[3] = {}
        model = {"weight": torch.ones(SHAPES[0]), "bias": torch.ones(SHAPES[1])}
        return torch.cat([array.flatten() for array in aggregate(models, model=model).values()])
    return aggregate(rows, sizes=SIZES)


def write(names):
    """Write each aggregator with the step that it takes next, by pickle and by torch."""
    for name in names:
        aggregate = (Labelled if name == "subclass" else Aggregator)(shapes=SHAPES, seed=0, **OPTIONS[name])
        for round_ in range(1, PICKLED_AFTER + 1):
            step(name, aggregate, round_)
        Path(f"{name}.pickle").write_bytes(pickle.dumps(aggregate))
        before = pickle.loads(pickle.dumps(aggregate))
        torch.save({"aggregator": before, "step": step(name, aggregate, PICKLED_AFTER + 1)}, f"{name}.pt")
