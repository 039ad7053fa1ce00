"""Similar updates of length one, a strategy for them, and the share of a round that its attackers can hold."""

import numpy as np
import torch

from flwr_robustcomp import Identity, RobustCompressed
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.filters.vectors import MOST_SHARE

MODEL = {"w": torch.zeros(60), "frozen": torch.zeros(4)}
D = Layout.of(MODEL).dim
TRIMS = {3: 1, 4: 1, 5: 1, 6: 1, 7: 2, 8: 2, 10: 2, 11: 3, 16: 4, 30: 6}


def strategy_of(filters=None, **options):
    return RobustCompressed(compressor=Identity(), filters=filters, **options)


def similar(count, seed=0):
    rows = 1 + 0.3 * np.random.default_rng(seed).standard_normal((count, D))
    rows[:, 60:] = 0
    return rows / np.linalg.norm(rows, axis=1, keepdims=True)


def most_share(m):
    return max(MOST_SHARE, TRIMS[m] / (m // 2 + 1)) + 1e-5
