"""`Zeros`, which takes the noise of rounding out of the places that the nodes have set to zero or left untouched."""

from __future__ import annotations

import functools
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.coding.masks import Mask, read_zeros
from flwr_robustcomp.compressors.coding.values import as_numpy, as_view, widened
from flwr_robustcomp.compressors.packing.padding import PADDING_MARGIN, IdleSlices, Padding, inner_products, padded_entries
from flwr_robustcomp.defence.packed_updates import folding_of
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.ops.norms import array_norm
from flwr_robustcomp.strategies.replies.validation import RoundRequest

_NONE_IDLE = IdleSlices({}, {})


class Zeros:
    """Applies the masks of the ``updates`` that a round has kept.

    A mask bypasses the stages. So a weight of the mean becomes zero, stays as it was or only decays if that is so at all these
    nodes, and not otherwise. A node's own zeros reach its decoded reply. Where that is more than shortening its update, half of
    the ``voters`` must vouch for it, as for padding. Pass none if no node may be Byzantine.
    """

    def __init__(self, updates: Sequence[Update], request: RoundRequest, voters: Sequence[Update] = ()) -> None:
        self._updates = updates
        self._request = request
        self._voters = voters
        self._pruned = {name for update in updates for name in update.zeros}
        self._partly_trained = {name for update in updates for name in update.untouched}
        if self._partly_trained:  # a folded step must stay in its subspace, in which the downlink sends it on
            folded = folding_of(request.layout, request.spans, updates[0].payloads).arrays
            self._partly_trained -= {request.layout.compressed[array].name for array in folded}
        self._common: dict[str, Mask | None] = {}
        self._idle: dict[str, IdleSlices] = {}
        self._vouched: dict[str, set[int]] = {}

    def in_mean(self, name: str, array: Tensor, before: Tensor) -> Tensor:
        """In place, give an array of the mean the zeros of all nodes, and take the noise out of the slices that none trains."""
        idle = self._common_idle(name)
        for axis, mask in idle.decaying.items():
            _keep_directions(array, before, axis, mask)
        for axis, mask in idle.untouched.items():
            indices = torch.from_numpy(np.flatnonzero(mask))
            array.index_copy_(axis, indices, before.index_select(axis, indices).to(array.dtype))
        common = self._common_zeros(name)
        return array if common is None else array.masked_fill_(torch.from_numpy(common), 0)

    def in_reply(self, update: Update, name: str, array: Tensor, sent: Tensor) -> Tensor:
        """Do the same for a node's decoded array, and give it the node's own zeros and padding."""
        self.in_mean(name, array, sent)
        if name in update.padding:
            array.masked_fill_(torch.from_numpy(padded_entries(update.padding[name], tuple(array.shape))), 0)
        if name in update.zeros or (name in self._pruned and not self._has_moved(update, name)):
            mask = update.zeros.get(name, b"")
            zeros = read_zeros(mask, as_view(sent))
            if mask and self._voters and update.node_id not in self._vouched_nodes(name):
                zeros &= as_view(sent) == 0
            array.masked_fill_(torch.from_numpy(zeros), 0)
        return array

    def _vouched_nodes(self, name: str) -> set[int]:
        """Return the nodes whose masks remove at most `PADDING_MARGIN` times the norm that half of the voters remove."""
        if name not in self._vouched:
            norms = {update.node_id: self._removed_norm(update, name) for update in self._voters}
            limit = PADDING_MARGIN * sorted(norms.values())[len(norms) // 2]
            self._vouched[name] = {node for node, norm in norms.items() if norm <= limit}
        return self._vouched[name]

    def _removed_norm(self, update: Update, name: str) -> float:
        mask = update.zeros.get(name)
        if not mask:
            return 0.0
        sent = as_numpy(self._request.of(update.node_id).model[name])
        return array_norm(np.nan_to_num(sent[read_zeros(mask, sent)]))

    def _common_idle(self, name: str) -> IdleSlices:
        if name in self._partly_trained and name not in self._idle:
            movers = [update for update in self._updates if name in update.untouched or self._has_moved(update, name)]
            by_node = [update.untouched.get(name, _NONE_IDLE) for update in movers]
            self._idle[name] = IdleSlices(*map(_common_slices, zip(*by_node, strict=True)))
        return self._idle.get(name, _NONE_IDLE)

    def _common_zeros(self, name: str) -> Mask | None:
        if name in self._pruned and name not in self._common:
            self._common[name] = self._intersection(name)
        return self._common.get(name)

    def _intersection(self, name: str) -> Mask | None:
        masks = set()
        for update in self._updates:
            if name not in update.zeros and self._has_moved(update, name):
                return None
            request = self._request.of(update.node_id)
            masks.add((update.node_id if request is not self._request else None, update.zeros.get(name, b"")))
        common = None
        for node, mask in masks:
            request = self._request if node is None else self._request.of(node)
            zeros = read_zeros(mask, as_view(request.model[name]))
            common = zeros if common is None else common & zeros
        return common

    def _has_moved(self, update: Update, name: str) -> bool:
        """Whether a node has changed an array. If not, it has kept the zeros that it was sent, and sends no mask."""
        request = self._request.of(update.node_id)
        compressor = request.spans[0].compressor
        number = request.layout.numbers[name]
        return not isinstance(compressor, Arraywise) or bool(compressor.array_norms(update.payloads[0])[number])


def _common_slices(masks: Sequence[Padding]) -> Padding:
    axes = sorted(set(masks[0]).intersection(*masks))
    return {axis: functools.reduce(np.logical_and, (each[axis] for each in masks)) for axis in axes}


@np.errstate(all="ignore")
def _keep_directions(array: Tensor, before: Tensor, axis: int, mask: Mask) -> None:
    """In place, project the step of each masked slice onto the slice as it was ``before``. That only shortens the step."""
    indices = np.flatnonzero(mask)
    old = widened(as_view(before).take(indices, axis)).astype(np.float64)
    steps = widened(as_view(array).take(indices, axis)) - old
    growths = np.nan_to_num(inner_products(steps, old, axis) / inner_products(old, old, axis), posinf=0, neginf=0)
    other_axes = [other for other in range(old.ndim) if other != axis]
    scaled = old * (1 + np.expand_dims(growths, other_axes))
    array.index_copy_(axis, torch.from_numpy(indices), torch.from_numpy(scaled).to(array.dtype))
