"""Mixins of earlier releases, rebuilt for old imports from the classes that now hold their methods."""

from __future__ import annotations

from abc import ABCMeta
from typing import Any

from flwr.app import ArrayRecord, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.base import Compressor, Scalars
from flwr_robustcomp.strategies import CompressedStrategy, Decompressed, RobustCompressed
from flwr_robustcomp.strategies.core.memory import Memory, checked_memory, memory_in

__all__ = ["Form", "Queries", "Remembering", "Resumable", "ResumableWrapper", "Scalars", "checked_memory"]


def _part_of(owner: type, name: str, members: str) -> Any:
    """Build a mixin class from the space-separated ``members`` of ``owner``, and register ``owner`` as its virtual subclass."""
    mixin = ABCMeta(name, (), {"__module__": __name__, **{member: vars(owner)[member] for member in members.split()}})
    mixin.register(owner)
    return mixin


Form = _part_of(
    Compressor,
    "Form",
    "version older_versions header keeps_zeros wants_matrices codec for_round for_shapes for_part wants_non_zeros "
    "header_of from_payload from_scalars upgraded plain other_forms adopted sent_as",
)
Queries = _part_of(
    Compressor,
    "Queries",
    "decode decompress decompress_rows subtract norm norm_bounds sign_counts accumulate inner_products columns dot",
)
Resumable = _part_of(
    CompressedStrategy,
    "Resumable",
    "state_record seed_record carried seed handed state restore check_state check_carried _seed_in",
)
ResumableWrapper = _part_of(Decompressed, "ResumableWrapper", "state restore check_state")


class Remembering(Resumable):  # type: ignore[misc, valid-type]
    """Mixin that lets a strategy keep and checkpoint a moving average of each node's updates, as `RobustCompressed` does."""

    memory_record = RobustCompressed.memory_record
    memory: Memory | None = None
    remember = RobustCompressed.remember

    def state(self) -> RecordDict:
        """Return the strategy's state for a checkpoint, including the moving averages of each node's updates."""
        state: RecordDict = super().state()
        if self.memory is not None:
            state[self.memory_record] = wire.to_arrays(self.memory.state())
        return state

    def restore(self, state: RecordDict) -> None:
        """Restore the strategy from a checkpoint; the per-node moving averages start empty if the checkpoint has none."""
        memory = memory_in(state, self.memory_record, self.seed_record, self.memory)
        super().restore(state)
        self.memory = memory

    def check_state(self, state: RecordDict, model: ArrayRecord) -> None:
        """Raise `ConfigurationError` unless the checkpointed state fits this model."""
        super().check_state(state, model)
        memory_in(state, self.memory_record, self.seed_record, self.memory, self.packing.layout(wire.shared_tensors(model)).dim)


Remembering.register(RobustCompressed)
