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

from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.compressors.packing.exact import is_small_model
from flwr_robustcomp.compressors.packing.roles import Roles
from flwr_robustcomp.defence.root.testimony import middle_third
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.base import shortening
from flwr_robustcomp.filters.own_arrays import vouched_own_norms
from flwr_robustcomp.strategies.core.round import Round

__all__ = ["array_factors", "bounded_buffers"]

_MARGIN = 5.0
"""An array may take this multiple of its usual share of an update's norm."""


def bounded_buffers(round_: Round, trained: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the next values of the arrays that travel losslessly, such as BatchNorm statistics, from the root's model."""
    updates = round_.updates
    statistics = Roles(round_.model).statistics
    senders = Counter(name for update in updates for name in (*update.buffers, *update.exact))
    sent = [update.buffers | update.exact for update in updates]
    buffers = {}
    for name, count in senders.items():
        quorum = len(updates) / 3 if name in statistics else len(updates) / 2  # an honest third suffices for statistics
        if count >= quorum:
            of_nodes = [arrays.get(name, round_.model[name]) for arrays in sent]
            buffers[name] = _clip_to_middle_third(trained[name], of_nodes)
    return buffers


def _clip_to_middle_third(of_root: Tensor, of_nodes: list[Tensor]) -> Tensor:
    dtype = of_nodes[0].dtype
    numpy_dtype = torch.float32 if dtype == torch.bfloat16 else dtype
    values = torch.stack([of_root.to(dtype), *of_nodes]).to(numpy_dtype).numpy()  # (1 + m, ...)
    clipped = np.clip(values[0], *middle_third(values[1:]))
    return torch.from_numpy(np.asarray(clipped)).to(dtype)


def array_factors(round_: Round, update: Tensor, trim: int) -> Matrix:
    """Return factors, shape (m, arrays), that keep the nodes out of frozen arrays, and from concentrating on any other.

    ``update`` is the root's. Its share of each array counts up to the (``trim`` + 1)-th largest of the nodes', or of their
    shares in own counterparts of it.
    """
    norms = round_.array_norms()
    shares = _shares(norms)
    root_norms = np.array([vector_norm(update[slot.start : slot.stop], 2) for slot in round_.layout.compressed])
    usual_shares = _shares(root_norms)
    moving_nodes = np.count_nonzero(norms.any(axis=1))
    if moving_nodes > trim:
        lower_tercile, _ = middle_third(shares)
        names = [slot.name for slot in round_.layout.compressed]
        own_shares = vouched_own_norms(shares, names, round_.layout.shapes, trim)
        vouched_shares = np.maximum(np.sort(shares, axis=0)[-1 - trim], own_shares)
        usual_shares = np.minimum(np.maximum(usual_shares, lower_tercile), vouched_shares)
    if is_small_model(round_.layout.shapes):  # only its frozen arrays are protected
        return shortening(shares, np.where(usual_shares > 0, 1.0, 0.0))
    return shortening(shares, _MARGIN * usual_shares)


def _shares(norms: Matrix) -> Matrix:
    total = np.hypot.reduce(norms, axis=-1, keepdims=True)
    return np.asarray(norms / np.where(total > 0, total, 1))
