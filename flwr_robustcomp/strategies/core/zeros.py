"""`Zeros`, which takes the noise of rounding out of the places that the nodes keep at zero, as in a pruned model."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.compressors.coding.values import as_view
from flwr_robustcomp.compressors.coding.zeros import read_zeros
from flwr_robustcomp.strategies.replies.checks import Update
from flwr_robustcomp.strategies.replies.validation import RoundRequest

__all__ = ["Zeros"]


class Zeros:
    """Applies the masks of the ``updates`` that a round has kept.

    A mask bypasses the stages. So a weight becomes zero only if it is zero at every one of these nodes, and a node's own mask
    can otherwise only shorten its update. A Byzantine node can keep a weight from zero, but cannot put one there.
    """

    def __init__(self, updates: Sequence[Update], request: RoundRequest) -> None:
        self._updates = updates
        self._request = request
        self._pruned = {name for update in updates for name in update.zeros}
        self._common: dict[str, Mask | None] = {}

    def in_mean(self, name: str, array: Tensor) -> Tensor:
        """Put zeros into an array of the mean, in place, where all nodes have them."""
        common = self._common_zeros(name)
        return array if common is None else array.masked_fill_(torch.from_numpy(common), 0)

    def in_reply(self, update: Update, name: str, array: Tensor) -> Tensor:
        """Do the same for a node's decoded array, and also where the node has kept a zero that it was sent."""
        if name in update.zeros:
            sent = as_view(self._request.of(update.node_id).model[name])
            array.masked_fill_(torch.from_numpy(read_zeros(update.zeros[name], sent) & (sent == 0)), 0)
        return self.in_mean(name, array)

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
        number = [slot.name for slot in request.layout.compressed].index(name)
        return not isinstance(compressor, Arraywise) or bool(compressor.array_norms(update.payloads[0])[number])
