"""Checkpoints: stop a server after any round, and resume with bit-identical results."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flwr_robustcomp._internal.lazy import lazy_exports

if TYPE_CHECKING:
    from flwr_robustcomp.checkpoints.checkpointed import Checkpointed
    from flwr_robustcomp.checkpoints.history import Entry, Mark
    from flwr_robustcomp.checkpoints.rollback import roll_back
    from flwr_robustcomp.checkpoints.snapshot import Snapshot, read_snapshot
else:
    __getattr__, __dir__ = lazy_exports(__name__)

__all__ = ["Checkpointed", "Entry", "Mark", "Snapshot", "read_snapshot", "roll_back"]
