"""`MixingTest`, which tells from the next round's models whether the app's strategy has kept its groups apart."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Self

import numpy as np
import torch
from flwr.app import RecordDict
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.arraywise.folding import sampled_places
from flwr_robustcomp.compressors.coding.masks import Doubles, Integers
from flwr_robustcomp.compressors.packing.layout import Layout, Slot
from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.defence.stage import ids_from_bytes, ids_to_bytes
from flwr_robustcomp.strategies.flower.stateful import tensors_in
from flwr_robustcomp.strategies.replies.validation import Group

__all__ = ["MixingTest"]

_RECORD = "robustcomp.mixing"

_ARRAYS = 16
_PLACES = 256
"""The test reads so many of the largest arrays, and so many entries of each."""

_FEWEST_PLACES = 64
"""With so many entries, an array is also tested by itself, because groups may share only some layers."""

_COSINE = 0.7
"""A random direction in 64 dimensions reaches this cosine less than once in a billion times."""

_SHARE = 1e-3
"""A smaller share of another group's model is taken for rounding."""


@dataclass(frozen=True)
class MixingTest:
    """A sample of n coordinates of the groups' models and steps, shape (groups, n), and the first group's ``nodes``.

    If the strategy keeps the groups apart, the first group's next model is its last one minus a multiple of its step. The
    models count as mixed if what remains points towards another group's new model, or along its step.
    """

    nodes: frozenset[int]
    models: Doubles
    steps: Doubles

    @classmethod
    def of(cls, groups: Sequence[Group], steps: Sequence[Tensor], layout: Layout) -> Self:
        """Sample the groups' models, and their flat ``steps``."""
        models = [_sampled(group.model, layout) for group in groups]
        return cls(groups[0].nodes, np.array(models), np.array([_sampled(layout.split(step), layout) for step in steps]))

    def shows_mixing(self, groups: Sequence[Group], layout: Layout) -> bool:
        """Whether the first group's next model, which is among the new ``groups``, holds a part of another group's."""
        results = self.models - self.steps
        model = self._next_model(groups, layout, results[0])
        if model is None:
            return False
        towards_others = [results[1:] - results[0], -self.steps[1:]]
        directions = np.vstack([*towards_others, *(rows.mean(axis=0) for rows in towards_others)])
        edges = [0, *accumulate(len(places) for _, places in _places(layout))]
        parts = [slice(None), *(slice(start, stop) for start, stop in pairwise(edges) if stop - start >= _FEWEST_PLACES)]
        return any(_follows((model - results[0])[part], directions[:, part], self.steps[0, part]) for part in parts)

    def _next_model(self, groups: Sequence[Group], layout: Layout, expected: Doubles) -> Doubles | None:
        """Return a sample of the first group's next model. Nodes that choose may have left it, so there it is the nearest."""
        group = max(groups, key=lambda group: len(group.nodes & self.nodes))
        if self.nodes.isdisjoint(group.nodes):
            return None
        candidates = [each for each in groups if each.is_chosen] if group.is_chosen else [group]
        samples = [sample for each in candidates if (sample := _sampled(each.model, layout)).shape == expected.shape]
        return min(samples, key=lambda sample: float(np.linalg.norm(sample - expected)), default=None)

    def save(self) -> RecordDict:
        """Return the record for a checkpoint."""
        arrays = {"nodes": ids_to_bytes(sorted(self.nodes)), "models": self.models, "steps": self.steps}
        return RecordDict(
            {_RECORD: wire.to_arrays({name: torch.tensor(np.array(x), device="cpu") for name, x in arrays.items()})}
        )

    @classmethod
    def load(cls, records: RecordDict) -> Self | None:
        """Return the test that `save` wrote, or None; `ConfigurationError` if it is damaged."""
        if _RECORD not in records:
            return None
        arrays = {name: tensor.numpy() for name, tensor in tensors_in(records, _RECORD).items()}
        shapes = {name: array.shape for name, array in arrays.items()}
        is_whole = shapes.keys() == {"nodes", "models", "steps"} and shapes["nodes"][1:] == (8,)
        is_whole = is_whole and shapes["models"] == shapes["steps"] and len(shapes["steps"]) == 2 and shapes["steps"][0] > 1
        require(is_whole, _RECORD, shapes, "node ids, and the models and steps of several groups")
        return cls(frozenset(ids_from_bytes(arrays["nodes"])), arrays["models"], arrays["steps"])


def _places(layout: Layout) -> list[tuple[Slot, Integers]]:
    largest = sorted(layout.compressed, key=lambda slot: slot.start - slot.stop)[:_ARRAYS]
    sizes = [slot.stop - slot.start for slot in largest]
    return [(slot, np.unique(sampled_places(size)[:_PLACES])) for slot, size in zip(largest, sizes, strict=True)]


def _sampled(model: Mapping[str, Tensor], layout: Layout) -> Doubles:
    parts = [model[slot.name].take(torch.from_numpy(places)).double() for slot, places in _places(layout)]
    return np.asarray(torch.cat(parts).nan_to_num(0.0, 0.0, 0.0).numpy())


@np.errstate(all="ignore")  # a vector of zeros follows nothing
def _follows(move: Doubles, directions: Doubles, own_step: Doubles) -> bool:
    """Whether a move goes along one of the ``directions``, shape (k, n), apart from the group's own step."""
    unit = np.nan_to_num(own_step / np.linalg.norm(own_step))
    move = move - (move @ unit) * unit
    directions = directions - np.outer(directions @ unit, unit)
    lengths = np.linalg.norm(directions, axis=1)
    along = directions @ move / lengths
    return bool(((along > _COSINE * np.linalg.norm(move)) & (along > _SHARE * lengths)).any())
