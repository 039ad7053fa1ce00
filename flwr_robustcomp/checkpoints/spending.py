"""Spent privacy, the one part of a run's state that neither a crash nor a rollback takes back."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from flwr.app import ConfigRecord, RecordDict
from pydantic import BaseModel, NonNegativeInt, ValidationError

from flwr_robustcomp._internal.files import PRIVATE_FILE, open_regular, replacing, sync_folder
from flwr_robustcomp.checkpoints.fields import damaged
from flwr_robustcomp.checkpoints.kept import root_of
from flwr_robustcomp.checkpoints.lock import locked
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE, Snapshot, read_snapshot
from flwr_robustcomp.component import one_line
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.wire.privacy import REPLIES_RECORD, SPENT_RECORD

if TYPE_CHECKING:
    from flwr_robustcomp.checkpoints.resumption import KeepsNodeStates


class _Spending(BaseModel, frozen=True):
    """The content of the ledger."""

    format: Literal[1]
    accountant: str | None = None  # the ``state_dict`` of the server's accountant, as JSON
    replies: dict[int, NonNegativeInt] = {}  # the counts of `LocalPrivacy`, by the id of a simulated node


_NOTHING = _Spending(format=1)


def ledger_path(folder: Path) -> Path:
    """Return the ledger of a checkpoint's folder. A run's abandoned branches share it, because their models were published."""
    return root_of(folder) / "privacy-spent.json"


class PrivacyLedger:
    """The file with the most that the server's ``accountant`` and the simulated ``nodes`` have ever spent.

    It is written in every round that spends something, whether or not that round is saved. Other runs have no such file.
    """

    def __init__(self, path: Path, accountant: Any, nodes: KeepsNodeStates | None, written: _Spending) -> None:
        self._path = path
        self._accountant = accountant
        self._nodes = nodes
        self._written = written

    def restore(self) -> None:
        """Raise the accountant and the nodes' counts to the ledger's. Call this after a checkpoint has set them."""
        if self._accountant is not None and self._written.accountant is not None:
            self._raise_accountant(self._written.accountant)
        if self._nodes is not None and self._written.replies:
            states = self._nodes.node_states()
            _raise_replies(states, self._written.replies)
            self._nodes.restore_node_states(states)

    def _raise_accountant(self, saved: str) -> None:
        # Only the accountant can read its state, so it is loaded to be compared.
        accountant = self._accountant
        before = json.dumps(accountant.state_dict())
        releases = accountant.get_privacy_spent().num_releases
        try:
            accountant.load_state_dict(json.loads(saved))
        except (KeyError, TypeError, ValueError) as error:
            accountant.load_state_dict(json.loads(before))
            raise damaged(self._path, ValueError(f"it must hold the state of this accountant: {error}")) from error
        if accountant.get_privacy_spent().num_releases < releases:
            accountant.load_state_dict(json.loads(before))

    def save(self) -> None:
        """Write what is spent by now, atomically and durably; `ConfigurationError` if that fails."""
        accountant = self._written.accountant
        if self._accountant is not None:
            accountant = json.dumps(self._accountant.state_dict())
        replies = self._written.replies
        if self._nodes is not None:
            replies = replies | _replies_in(self._nodes.node_states())
        spending = _Spending(format=1, accountant=accountant, replies=replies)
        if spending == self._written:
            return
        try:
            with replacing(self._path, mode=PRIVATE_FILE) as file:
                file.write(spending.model_dump_json().encode())
                file.flush()
                os.fsync(file.fileno())
            sync_folder(self._path.parent)
        except OSError as error:
            folder = str(self._path.parent)
            raise ConfigurationError(f"checkpoint must be a writable folder, got {folder!r}: {error.strerror}") from error
        self._written = spending


@contextmanager
def open_ledger(folder: Path, accountant: Any, nodes: KeepsNodeStates | None) -> Iterator[PrivacyLedger]:
    """Open the ledger of a locked ``folder``. Two branches must not spend at once, so an abandoned one locks the run's too."""
    path = ledger_path(folder)
    is_shared = path.parent != folder.resolve() and (accountant is not None or path.exists())
    with locked(path.parent) if is_shared else nullcontext():
        if is_shared and not path.exists():  # then only the run's checkpoint has the latest spending
            written = _spending_in(read_snapshot(path.with_name(CHECKPOINT_FILE)))
        else:
            written = _read(path)
        yield PrivacyLedger(path, accountant, nodes, written)


def carry_spending(earlier: Snapshot, latest: Snapshot) -> None:
    """Put the latest checkpoint's spending into an earlier one, in place, for a folder without a ledger."""
    if SPENT_RECORD in latest.records["strategy"]:
        earlier.records["strategy"][SPENT_RECORD] = latest.records["strategy"][SPENT_RECORD]
    _raise_replies(earlier.nodes, _replies_in(latest.nodes))


def _read(path: Path) -> _Spending:
    try:
        with open_regular(path) as file:
            return _Spending.model_validate_json(file.read())
    except FileNotFoundError:
        return _NOTHING
    except ValidationError as error:
        raise damaged(path, ValueError(one_line(error))) from error
    except OSError as error:
        raise damaged(path, error) from error


def _spending_in(snapshot: Snapshot | None) -> _Spending:
    if snapshot is None:
        return _NOTHING
    record = snapshot.records.get("strategy", RecordDict()).config_records.get(SPENT_RECORD)
    accountant = None if record is None else str(record.get("accountant"))
    return _Spending(format=1, accountant=accountant, replies=_replies_in(snapshot.nodes))


def _replies_in(states: Mapping[int, RecordDict]) -> dict[int, int]:
    counts = {node: state.get(REPLIES_RECORD, ConfigRecord()).get("replies") for node, state in states.items()}
    return {node: count for node, count in counts.items() if isinstance(count, int) and count > 0}


def _raise_replies(states: dict[int, RecordDict], replies: Mapping[int, int]) -> None:
    counted = _replies_in(states)
    for node, count in replies.items():
        if count > counted.get(node, 0):
            states.setdefault(node, RecordDict())[REPLIES_RECORD] = ConfigRecord({"replies": count})
