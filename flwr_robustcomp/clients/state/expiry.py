"""The expiry of state files that other runs have left on a node.

A node is not told that a run has ended, and no process lasts between two messages to hold a lock. So a run counts as ended by
how long its files have been unused, and by how many other runs have used the node since.
"""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

__all__ = ["ABANDONED", "expired"]

ABANDONED = 7 * 24 * 3600
"""The seconds after which unused state files are always deleted."""

_IDLE = 3600
"""The seconds for which unused state files always stay. That is Flower's timeout for a round."""

_SPARED = 2
"""The number of most recently used other runs whose files stay until they are abandoned."""


def expired(paths: Iterable[Path]) -> list[Path]:
    """Return the files of ended runs, given those of a node's other runs. Their names begin with ``robustcomp-NODE-RUN-``."""
    files: dict[str, list[Path]] = defaultdict(list)
    last_use: dict[str, float] = {}
    for path in paths:
        run = path.name.split("-")[2]
        with contextlib.suppress(OSError):  # that run has deleted it meanwhile
            last_use[run] = max(last_use.get(run, 0.0), path.stat().st_mtime)
            files[run].append(path)
    ended = []
    for rank, run in enumerate(sorted(last_use, key=last_use.__getitem__, reverse=True)):
        lifetime = ABANDONED if rank < _SPARED else _IDLE
        if time.time() - last_use[run] > lifetime:
            ended += files[run]
    return ended
