"""`Aggregator`s in the middle of a run, pickled by whichever release is imported.

`add_release` runs this module on a release's own code, and keeps the step that each object took next.
"""

import json
import pickle
from pathlib import Path

import numpy as np
import torch

import flwr_robustcomp

NODES, PICKLED_AFTER = 10, 6
SHAPES = [(12, 40), (12,)]
DIMENSION = 492
SIZES = [100 + 50 * node for node in range(NODES)]

OPTIONS = {
    "default": {},
    "count": {"trim": 2},
    "strict": {"strict": True},
    "krum": {"trim": 2, "filters": "multi-krum"},
}


def updates(round_):
    """Return non-IID rows. Node 0 reverses the common part until the pickle, so the next step depends on what is remembered."""
    common = np.random.RandomState(0).normal(size=DIMENSION)
    lasting = np.random.RandomState(1).normal(size=(NODES, DIMENSION))
    noise = np.random.RandomState([2, round_]).normal(size=(NODES, DIMENSION))
    rows = common + lasting + 0.3 * noise
    if round_ <= PICKLED_AFTER:
        rows[0] = -1.5 * common
    return torch.from_numpy(rows.astype(np.float32))


def next_step(aggregate):
    return aggregate(updates(PICKLED_AFTER + 1), sizes=SIZES).tolist()


def write():
    """Write each pickle into the working directory, with the release's own next steps in ``steps.json``."""
    steps = {}
    for name, options in OPTIONS.items():
        try:
            aggregate = flwr_robustcomp.Aggregator(shapes=SHAPES, seed=0, **options)
        except (TypeError, ValueError) as error:
            print(f"skipped {name}: {error}")
            continue
        for round_ in range(1, PICKLED_AFTER + 1):
            aggregate(updates(round_), sizes=SIZES)
        Path(f"{name}.pickle").write_bytes(pickle.dumps(aggregate))
        steps[name] = next_step(aggregate)
    Path("steps.json").write_text(json.dumps(steps))
