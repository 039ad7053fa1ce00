"""Bounds on single arrays that hold against a majority: the root's value counts, but only within the nodes' middle third.

Against a minority, that third lies in the honest range, however poor the root's examples are. Against a majority of up to two
thirds, the result lies between the root's value and an honest one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.compressors import vector_norm
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.base import shortening
from flwr_robustcomp.packing.buffers import statistics_of
from flwr_robustcomp.packing.spared import is_small_model
from flwr_robustcomp.strategies.core.round import Round
from flwr_robustcomp.strategies.root.testimony import middle_third

__all__ = ["array_factors", "bounded_buffers"]

_MARGIN = 5.0
"""An array may take this multiple of its usual share of an update's norm."""


def bounded_buffers(round_: Round, trained: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the next values of the arrays that travel losslessly, such as BatchNorm statistics, from the root's model."""
    updates, model, statistics = round_.updates, round_.model, statistics_of(round_.model)
    senders = Counter(name for update in updates for name in (*update.buffers, *update.exact))
    names = [name for name, count in senders.items() if count * (3 if name in statistics else 2) >= len(updates)]
    sent = [update.buffers | update.exact for update in updates]
    return {name: _bounded(trained[name], [arrays.get(name, model[name]) for arrays in sent]) for name in names}


def _bounded(own: Tensor, sent: list[Tensor]) -> Tensor:
    dtype = sent[0].dtype
    values = torch.stack([own.to(dtype), *sent]).to(torch.float32 if dtype == torch.bfloat16 else dtype).numpy()
    return torch.from_numpy(np.asarray(np.clip(values[0], *middle_third(values[1:])))).to(dtype)


def array_factors(round_: Round, update: Tensor, trim: int) -> Matrix:
    """Return factors, shape (m, arrays), that keep the nodes out of frozen arrays, and from concentrating on any other.

    ``update`` is the root's. Its share of each array counts up to the (``trim`` + 1)-th largest of the nodes'.
    """
    norms = round_.array_norms()
    own = _shares(np.array([vector_norm(update[slot.start : slot.stop], 2) for slot in round_.layout.compressed]))
    shares = _shares(norms)
    if np.count_nonzero(norms.any(axis=1)) > trim:
        own = np.minimum(np.maximum(own, middle_third(shares)[0]), np.sort(shares, axis=0)[-1 - trim])
    return shortening(shares, np.where(own > 0, 1.0, 0.0) if is_small_model(round_.layout.shapes) else _MARGIN * own)


def _shares(norms: Matrix) -> Matrix:
    total = np.hypot.reduce(norms, axis=-1, keepdims=True)
    return np.asarray(norms / np.where(total > 0, total, 1))
