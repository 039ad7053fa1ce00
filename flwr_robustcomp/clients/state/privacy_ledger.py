"""The privacy that a node has spent, in a file that outlives runs and restarts."""

from __future__ import annotations

import math
import os
from pathlib import Path
from typing import BinaryIO
from urllib.parse import quote

from flwr_robustcomp._internal.files import open_own, open_regular
from flwr_robustcomp.errors import ConfigurationError

__all__ = ["ledger_path", "spend"]


def ledger_path(folder: Path, partition: object | None) -> Path:
    """Return a node's file. Its name has neither the run id nor the node id, because the server chooses both."""
    suffix = "" if partition is None else f"-{quote(str(partition), safe='')}"
    return folder / f"privacy-spent{suffix}.txt"


def spend(path: Path, cost: float, replies: int, *, earlier: int = 0) -> None:
    """Record one reply on disk, before it is sent.

    Parameters
    ----------
    path : Path
        The ledger: a line for each reply, with its cost.
    cost : float
        (clipping norm / deviation)^2. Gaussian mechanisms compose by the sum of these (Dong, Roth and Su 2022), so replies
        under other settings count for what they revealed.
    replies : int
        The budget, in replies of this cost.
    earlier : int
        Replies that the node gave before it had a ledger.

    Raises
    ------
    ConfigurationError
        If the budget is spent, or the ledger cannot be read or written.
    """
    budget = cost * replies * (1 + 1e-9)
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with open_own(path, append=True) as writer, open_regular(path) as reader:
            if (spent := _total(reader)) + cost <= budget:
                lines = f"{cost!r}\n".encode() * (1 if spent else 1 + earlier)
                writer.write(lines)
                os.fsync(writer.fileno())
                if _total(reader) <= budget:  # a concurrent run may have written, too
                    return
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"the privacy ledger {path.name} must be intact and writable, got: {error}") from error
    raise ConfigurationError(f"this node's budget is spent: {path.name} in its state folder counts the replies of all runs")


def _total(file: BinaryIO) -> float:
    file.seek(0)
    costs = [float(line) if line.endswith(b"\n") else math.nan for line in file]
    if not all(cost > 0 for cost in costs):
        raise ValueError("a line that is incomplete or not positive")
    return math.fsum(costs)
