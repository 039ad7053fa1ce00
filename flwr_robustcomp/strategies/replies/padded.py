"""Replies with zero padding. Such a node counts as if it had been sent the padded model, so the defence judges its training."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import cast

import torch
from torch import Tensor

from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.compressors.packing.padding import Padding, padded_entries
from flwr_robustcomp.strategies.replies.common import Update
from flwr_robustcomp.strategies.replies.screening import RoundRequest, Screened

__all__ = ["PaddedModel", "apply_padding"]

_MARGIN = 2.0
"""Padding may remove this multiple of the norm that half of the nodes remove from the array."""


@dataclass(frozen=True, eq=False)
class PaddedModel(Mapping[str, Tensor]):
    """A view of a model with zeros in the padded entries. An array is built each time that it is read."""

    model: Mapping[str, Tensor]
    paddings: Mapping[str, Padding]

    def __getitem__(self, name: str) -> Tensor:
        array = self.model[name]
        return array.masked_fill(_mask(self.paddings[name], array), 0) if name in self.paddings else array

    def __iter__(self) -> Iterator[str]:
        return iter(self.model)

    def __len__(self) -> int:
        return len(self.model)


def apply_padding(screened: Screened, expected: RoundRequest, trim: int) -> RoundRequest:
    """Return the request with a personal model for each node that pads.

    Padding bypasses the defence, so half of the nodes must vouch for it, unless no attacker is expected (``trim``). Fewer would
    not do: a sample often holds more than ``trim`` attackers. Any other padding is moved into its node's update, in place.
    """
    if not any(update.padding for update in screened.accepted):
        return expected
    minority = (len(screened.accepted) - 1) // 2 if trim else 0
    unvouched, personal = _unvouched(screened.accepted, expected, minority), dict(expected.personal)
    for index, update in enumerate(screened.accepted):
        request = expected.of(node := update.node_id)
        if node in unvouched:
            screened.accepted[index] = _as_update(update, request, unvouched[node])
            screened.norms.pop(node, None)
        if padding := screened.accepted[index].padding:
            personal[node] = replace(request, model=PaddedModel(request.model, padding), personal={})
    return replace(expected, personal=personal)


def _unvouched(updates: Sequence[Update], expected: RoundRequest, trim: int) -> Mapping[int, list[str]]:
    """Return, by node id, the arrays that at most ``trim`` nodes pad, or from which the node removes too much."""
    removed: dict[str, dict[int, float]] = defaultdict(dict)
    for update in updates:
        for name, padding in update.padding.items():
            array = expected.of(update.node_id).model[name]
            removed[name][update.node_id] = vector_norm(array[_mask(padding, array)].double().nan_to_num_(0.0), 2)
    unvouched = defaultdict(list)
    for name, norms in removed.items():
        ordered = sorted(norms.values(), reverse=True)
        for node, norm in norms.items():
            if len(ordered) <= trim or norm > _MARGIN * ordered[trim]:
                unvouched[node].append(name)
    return unvouched


def _as_update(update: Update, request: RoundRequest, names: Collection[str]) -> Update:
    """Return the same reply with the padding of the named arrays as a part of its update, unquantised."""
    compressor, slots = cast("Arraywise", request.spans[0].compressor), request.layout.compressed
    x = compressor.decode(update.payloads[0])
    for slot in slots:
        if slot.name in names:
            mask = _mask(update.padding[slot.name], array := request.model[slot.name])
            x[slot.start : slot.stop][mask.reshape(-1)] = array[mask].nan_to_num(0.0, 0.0, 0.0).to(x.dtype)
    payload = (
        compressor.within(compressor.subspace_of(update.payloads[0])).with_exact(range(len(slots))).compress(x.nan_to_num_())
    )
    return replace(update, payloads=(payload,), padding={name: p for name, p in update.padding.items() if name not in names})


def _mask(padding: Padding, array: Tensor) -> Tensor:
    return torch.from_numpy(padded_entries(padding, tuple(array.shape)))
