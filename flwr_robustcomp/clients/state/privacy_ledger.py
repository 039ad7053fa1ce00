"""The privacy ledger: a file that records a node's spent differential privacy budget across runs and restarts."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO
from urllib.parse import quote

from flwr_robustcomp._internal.files import PRIVATE_FILE, make_private, open_own, open_regular
from flwr_robustcomp.clients.node_config import STATE_FOLDER
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.wire.flower.supernode import flower_home, is_deployed

__all__ = ["ledger_path", "ledgers_of", "spend"]

_IN_HOME = "robustcomp-privacy"
"""The ledgers' folder in Flower's home. It lies apart from the state files, which may be deleted."""

_FORMAT = 1
"""The format version of the file that records a node's spent privacy budget. Files that state no version are accepted."""

_FORMAT_LINE = re.compile(rb"format ([0-9]{1,9})\n")


def ledger_path(folder: Path, partition: object | None) -> Path:
    """Return the path of the file that records a node's spent privacy budget; ``partition`` is its partition id, if any.

    The name omits the run, the app and the node id, because the server chooses them and could thereby reset the budget. It also
    omits the SuperNode's address and the rest of its config, which may change while the data stay.
    """
    suffix = "" if partition is None else f"-{quote(str(partition), safe='')}"
    return folder / f"privacy-spent{suffix}.txt"


def ledgers_of(state_folder: Path | None, partition: object | None) -> list[Path]:
    """Return the ledgers that count for a node, and first the one to write. A simulated node has none without a state folder.

    A deployed node's ledger in Flower's home always counts, so that naming a state folder gives no new budget.
    """
    folders = [] if state_folder is None else [state_folder]
    if is_deployed():
        try:
            folders.append(flower_home() / _IN_HOME)
        except RuntimeError:
            if not folders:
                raise ConfigurationError(f"the privacy ledger needs a home folder: set FLWR_HOME or {STATE_FOLDER}") from None
    return [ledger_path(folder, partition) for folder in folders]


def spend(path: Path, cost: float, replies: int, *, earlier: int = 0, others: Sequence[Path] = ()) -> float:
    """Add one reply's cost to the ledger, the file that records a node's spent privacy budget, before the reply is sent.

    Parameters
    ----------
    path : Path
        The ledger: a format line, then the cost of each reply on a line.
    cost : float
        (clipping norm / noise standard deviation)^2. These costs add up under composition (Dong, Roth and Su 2022), so replies
        made with other settings are counted correctly.
    replies : int
        The budget, in replies of this cost.
    earlier : int
        Replies that the node gave before it had a ledger.
    others : sequence of Path
        Ledgers that count too if they exist, and are not written.

    Returns
    -------
    float
        The total cost in all these ledgers, with this reply's.

    Raises
    ------
    ConfigurationError
        If the budget is spent, or the ledger has a newer format or cannot be read or written.
    """
    budget = cost * replies * (1 + 1e-9)
    elsewhere = 0.0
    try:
        for other in filter(os.path.exists, others):
            if other.resolve() != path.resolve():
                with open_regular(other) as reader:
                    elsewhere += _total(reader, other.name)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with open_own(path, append=True, mode=PRIVATE_FILE) as writer, open_regular(path) as reader:
            make_private(path)
            if (spent := _total(reader, path.name)) + cost <= budget - elsewhere:
                lines = f"{cost!r}\n".encode() * (1 if spent else 1 + earlier)
                writer.write(lines if spent else f"format {_FORMAT}\n".encode() + lines)
                os.fsync(writer.fileno())
                if (total := _total(reader, path.name) + elsewhere) <= budget:  # a concurrent run may have written, too
                    return total
    except ConfigurationError:
        raise
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"the privacy ledger {path.name} must be intact and writable, got: {error}") from error
    raise ConfigurationError(f"this node's budget is spent: its ledger {path.name} counts the replies of all runs")


def _total(file: BinaryIO, name: str) -> float:
    file.seek(0)
    lines = [(line, _FORMAT_LINE.fullmatch(line)) for line in file]  # two runs that begin at once both state the format
    if (newest := max((int(stated[1]) for _, stated in lines if stated), default=0)) > _FORMAT:
        raise ConfigurationError(
            f"the format of the privacy ledger {name} must be at most {_FORMAT}, got {newest}: upgrade the package"
        )
    costs = [float(line) if line.endswith(b"\n") else math.nan for line, stated in lines if not stated]
    if not all(cost > 0 for cost in costs):
        raise ValueError("a line that is incomplete or not positive")
    return math.fsum(costs)
