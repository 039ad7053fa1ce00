"""`BitRate`: how far a run below one bit folds its updates, and when the server raises the bits."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Self

import numpy as np
from flwr.app import RecordDict
from pydantic import Field, FiniteFloat
from torch import Tensor

from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.arraywise.folding import FEWEST_FOLDS, MOST_FOLDS, Folding, Subspace, can_fold
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.coding.values import as_tensor
from flwr_robustcomp.downlink.records import Names, Version
from flwr_robustcomp.downlink.typed_record import TypedRecord
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.packing import Packing

__all__ = ["BitRate"]

_RECORD = "robustcomp.bits"

_MOST_UNDONE = 0.3
"""The largest share of a step that the next one may undo, on an average in which the latest counts half.

At a lasting share of about 1/2, each round adds as much noise as it corrects, and training stalls. Beyond that it diverges.
"""

_LEAST_OPPOSITION = 0.25
"""The two steps' cosine must also be below minus this, because a long step can undo a very short one by chance."""

_SAMPLE = 1 << 13
"""About so many entries of the large arrays stand for a step."""

_STRIDE = 2_654_435_761
"""The distance between them, modulo an array's size. It is prime, so that they do not align with the rows."""


class _Stored(TypedRecord):
    most_folds: Annotated[int, Field(ge=1, le=MOST_FOLDS)]
    folds: Annotated[int, Field(ge=1, le=MOST_FOLDS)]
    phase: Version
    folded: Names
    step: list[FiniteFloat]
    undone: FiniteFloat


@dataclass(frozen=True)
class BitRate:
    """The server's state below one bit. The bits of a strategy only ever rise.

    A node multiplies its folded update by k, which is unbiased if training moves the model in few of its directions. A local
    solver that converges in all of them overshoots k times. The next round then undoes the step, and overshoots further.
    """

    most_folds: int = MOST_FOLDS  # the limit that the server has set
    subspace: Subspace = field(default_factory=Subspace)  # of the last step
    folded: tuple[str, ...] = ()  # the names of the arrays that were folded in it
    step: Floats = field(default_factory=lambda: np.zeros(0))  # a sample of it
    undone: float = 0.0  # the average that `_MOST_UNDONE` limits

    def limit(self, packing: Packing) -> Packing:
        """Return the configured packing with the bits that are now in force."""
        return packing.folded(min(packing.folds, self.most_folds))

    def raised(self, packing: Packing, why: str, by: float = math.inf) -> Self:
        """Return the state with ``by`` times the bits of ``packing``, or with two bits if that reaches one; and say why."""
        folds = min(packing.folds, self.most_folds)
        if folds == 1:
            return self
        fewer = int(folds / by)
        if fewer < FEWEST_FOLDS:
            fewer = 1
        LOG.warning(
            "The bits rise from %.3g to %.3g, because %s (docs/compression.md#below-one-bit)", 2 / folds, 2 / fewer, why
        )
        return type(self)(fewer)

    def after_step(
        self,
        packing: Packing,
        folding: Folding,
        before: Mapping[str, Tensor],
        after: Mapping[str, Tensor],
        agreement: Callable[[], float],
    ) -> Self:
        """Note the step between two models, and raise the bits if it undoes too much. ``before`` has the folding's arrays.

        The sample includes the large arrays that came exactly, because a node sends a ruined one that way.

        Steps also undo each other where the nodes differ and are sampled. But only amplified noise is the same for all nodes,
        so a share counts in proportion to the ``agreement`` of the round's updates, unless it is far more than all.
        """
        names = [*before]
        large = [name for name, shape in zip(names, folding.shapes, strict=True) if can_fold(shape)]
        step = _sampled_step(before, after, large)
        share = 0.0
        if self.folded and self.step.shape == step.shape:
            share = _share_undone(self.step, step)
        undone = self.undone / 2
        if share > 0:
            undone += share * max(0.0, agreement(), share - 1) / 2
        if undone > _MOST_UNDONE:
            why = f"a step undoes {share:.0%} of the last one, as when local training converges within a round"
            return self.raised(packing, why, by=max(2, 1 + share))
        folded = tuple(names[array] for array in folding.arrays)
        return replace(self, subspace=folding.subspace._replace(unfolded=()), folded=folded, step=step, undone=undone)

    def downlink(self, packing: Packing) -> dict[str, Arraywise]:
        """Return, by array name, the compressors that send a change of the model within the last step's subspace."""
        if not isinstance(packing.compressor, Arraywise) or self.limit(packing).folds == 1:
            return {}
        return dict.fromkeys(self.folded, Arraywise(seed=packing.compressor.seed).within(self.subspace))

    def state(self) -> RecordDict:
        """Return the records for a checkpoint; none unless the run has been below one bit."""
        if not self.folded and self.most_folds == MOST_FOLDS:
            return RecordDict()
        folds, phase, _ = self.subspace
        step = self.step.tolist()
        stored = _Stored(
            most_folds=self.most_folds,
            folds=folds,
            phase=phase,
            folded=self.folded,
            step=step,
            undone=self.undone,
        )
        return RecordDict({_RECORD: stored.record()})

    @classmethod
    def restored(cls, state: RecordDict) -> Self:
        """Rebuild the result of `state`; `ConfigurationError` for a malformed record."""
        stored = _Stored.in_checkpoint(state, _RECORD)
        if stored is None:
            return cls()
        return cls(stored.most_folds, Subspace(stored.folds, stored.phase), stored.folded, np.array(stored.step), stored.undone)


def _sampled_step(before: Mapping[str, Tensor], after: Mapping[str, Tensor], names: Sequence[str]) -> Floats:
    """Return the difference of two models in the same entries of the named arrays each time; zero where it is not finite."""
    total = sum(before[name].numel() for name in names)
    parts = [np.zeros(0)]
    for name in names:
        size = before[name].numel()
        places = as_tensor(np.arange(math.ceil(_SAMPLE * size / total)) * _STRIDE % size)
        difference = before[name].take(places).float() - after[name].take(places).float()
        parts.append(difference.nan_to_num(0.0, 0.0, 0.0).numpy())
    return np.concatenate(parts)


def _share_undone(last: Floats, step: Floats) -> float:
    """Return how much of the last step another one undoes; 0 unless they clearly oppose each other."""
    opposition = -(last @ step)
    if opposition > _LEAST_OPPOSITION * np.linalg.norm(last) * np.linalg.norm(step) > 0:
        return float(opposition / (last @ last))
    return 0.0
