"""A round of the default strategy on given rows, with a roster and claimed sizes."""

import numpy as np
import pytest
import torch

from flwr_robustcomp import Identity, RobustCompressed
from flwr_robustcomp.compressors.packing.layout import Layout
from tests.support.rounds import MODEL, answer, ask, moved

D = Layout.of(MODEL).dim
FIRST = 1000  # the node id of partition 0
SIZES = np.array([5000, 900, 400, 200, 100, 100, 90])


def strategy_of(sizes=(), trusted=(), **options):
    roster = {
        f"partition-{i}": {"name": f"site {i}", "examples": size, "trusted": i in trusted} for i, size in enumerate(sizes)
    }
    return RobustCompressed(compressor=Identity(), roster=roster, **options)


def similar(count):
    return 1 + 0.1 * np.random.default_rng(0).standard_normal((count, D))


def replies_of(strategy, rows, claims=None):
    claims = [3] * len(rows) if claims is None else claims
    return [
        answer(message, torch.from_numpy(row).float(), Identity(), metrics={"num-examples": int(claim)})
        for message, row, claim in zip(ask(strategy, len(rows)), rows, claims, strict=True)
    ]


def step_of(strategy, rows, claims=None):
    return moved(strategy, replies_of(strategy, rows, claims)).double().numpy()


def mean_of(rows, weights=None):
    return pytest.approx(np.average(rows, axis=0, weights=weights), rel=1e-4, abs=1e-5)


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
