"""The checkpoint file, replaced atomically."""

from __future__ import annotations

import contextlib
import json
import os
import zipfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO, get_args

from flwr.app import ArrayRecord, RecordDict

from flwr_robustcomp._internal.files import PRIVATE_FILE, PRIVATE_FOLDER, open_regular, replacing, sync_folder
from flwr_robustcomp.checkpoints import fields
from flwr_robustcomp.checkpoints.history import Entry, Mark
from flwr_robustcomp.checkpoints.records import describe, rebuild
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.migrations.checkpoint import stored_settings, upgrade_checkpoint
from flwr_robustcomp.migrations.defaults import Release

_ENCRYPTED = 0x1


class Members:
    """Reads each member of an untrusted zip archive at most once, so that reading never yields more bytes than the file has.

    Raises ValueError or ``zipfile.BadZipFile`` if ``file`` is not a zip archive, or if its members are compressed, encrypted,
    duplicated, or together larger than the file.
    """

    def __init__(self, file: BinaryIO) -> None:
        size = os.fstat(file.fileno()).st_size
        self._archive = zipfile.ZipFile(file)
        self._left: set[str] = set()
        for member in self._archive.infolist():
            if member.filename in self._left:
                raise ValueError(f"member {member.filename!r} is there twice")
            if member.flag_bits & _ENCRYPTED:
                raise ValueError(f"member {member.filename!r} is encrypted")
            if member.compress_type != zipfile.ZIP_STORED or member.compress_size != member.file_size:
                raise ValueError(f"member {member.filename!r} must be stored as it is, not compressed")
            self._left.add(member.filename)
            size -= member.file_size
        if size < 0:
            raise ValueError("its members must fit into it")

    def take(self, name: str) -> bytes:
        """Return the bytes of one file in the zip archive; ValueError if it is missing or was already read."""
        if name not in self._left:
            raise ValueError(f"member {name!r} must be there, and be referred to once")
        self._left.remove(name)
        return self._archive.read(name)

    def finish(self) -> None:
        """Raise ValueError if any file in the zip archive was never read."""
        if self._left:
            raise ValueError(f"nothing refers to member {min(self._left)!r}")


CHECKPOINT_FILE = "checkpoint.npz"
"""Name of the main file in a checkpoint's folder, with the model and the run's state."""

_FORMAT = 13
# `migrations.checkpoint` lists the earlier formats, and converts them.
_READ = range(1, _FORMAT + 1)
_MANIFEST = "manifest.json"


@dataclass(frozen=True)
class Snapshot:
    """The saved state of a run after one round.

    Attributes
    ----------
    round_ : int
        The last round that ended; 0 before the first.
    run : str
        The run's identifier, which must match on resuming.
    strategy : str
        The class names of the strategy and of those that it wraps.
    random : dict
        The state of the generator that samples nodes, as `sampler_state` gives it.
    records : dict of str to RecordDict
        ``model``, ``strategy``, ``app``, the app's ``variables``, and ``rollback`` with the run's identity and its nodes.
    nodes : dict of int to RecordDict
        `Context.state` of every node by its id, where the grid keeps them.
    history : Mark
        The end of this snapshot's part of the history file.
    rounds : tuple of Entry
        Rounds that the history file still lacks. Only a migration leaves any.
    settings : dict or str
        The run's resolved settings, or the name of a release that stored none.
    experiment : dict
        The settings that a start must share to resume the run; empty if they are not known.
    changed_defaults : tuple of str
        The beginnings of the names of those settings whose default may have been another when the run began.
    """

    round_: int
    run: str
    strategy: str
    random: dict[str, Any]
    records: dict[str, RecordDict]
    nodes: dict[int, RecordDict] = field(default_factory=dict)
    history: Mark = field(default_factory=Mark)
    rounds: tuple[Entry, ...] = ()
    settings: dict[str, Any] | Release = field(default_factory=dict)
    experiment: dict[str, Any] = field(default_factory=dict)
    changed_defaults: tuple[str, ...] = ()


def model_in(snapshot: Snapshot) -> ArrayRecord:
    """Return a checkpoint's model; ValueError if the checkpoint is incomplete."""
    for name in ("model", "strategy", "app"):
        if name not in snapshot.records:
            raise ValueError(f"records must have {name!r}")
    model = snapshot.records["model"].get("arrays")
    if not isinstance(model, ArrayRecord):
        raise ValueError("records must have a model, an ArrayRecord 'arrays'")
    return model


def write_snapshot(path: Path, snapshot: Snapshot) -> None:
    """Write a snapshot atomically, creating missing folders. A killed writer leaves either the old file or the new one.

    The file is an uncompressed zip archive with a CRC-32 per member: ``manifest.json``, and the bytes of Array i as ``i.npy``.
    So ``numpy.load(path)["0"]`` reads a dense Array.

    Raises
    ------
    ConfigurationError
        If the folder is not writable or the disk is full. The old snapshot is then intact, and no temporary file remains.
    """
    try:
        path.parent.mkdir(PRIVATE_FOLDER, parents=True, exist_ok=True)
        with replacing(path, mode=PRIVATE_FILE) as file:
            _write(file, snapshot)
            file.flush()
            os.fsync(file.fileno())
        sync_folder(path.parent)  # the history's name is among the new ones
    except OSError as error:
        raise ConfigurationError(f"checkpoint must be a writable folder, got {str(path.parent)!r}: {error.strerror}") from error


def read_snapshot(path: Path) -> Snapshot | None:
    """Read a snapshot, or return None if the file is missing; `ConfigurationError` if it is damaged or of an unknown format."""
    try:
        with open_regular(path) as file:
            return _read(Members(file))
    except FileNotFoundError:
        return None
    except Exception as error:  # zipfile and json raise a dozen types; whatever it is, the file is at fault
        raise fields.damaged(path, error) from error


def read_settings(path: Path, run: str) -> dict[str, Any] | Release | None:
    """Read `Snapshot.settings` without loading the arrays; None if the file is unreadable or not from this ``run``."""
    with contextlib.suppress(Exception), open_regular(path) as file:  # `read_snapshot` says what is wrong with it
        manifest = json.loads(Members(file).take(_MANIFEST))
        if manifest["run"] == run:
            return _settings(manifest)
    return None


def _settings(manifest: dict[str, Any]) -> dict[str, Any] | Release:
    settings: dict[str, Any] | Release = stored_settings(manifest)
    if settings in get_args(Release):
        return settings
    return fields.typed(settings, dict, "settings")


def _write(file: BinaryIO, snapshot: Snapshot) -> None:
    count = 0
    with zipfile.ZipFile(file, "w", zipfile.ZIP_STORED) as archive:

        def add(data: bytes) -> int:
            nonlocal count
            archive.writestr(f"{count}.npy", data)
            count += 1
            return count - 1

        manifest = {
            "format": _FORMAT,
            "round": snapshot.round_,
            "run": snapshot.run,
            "strategy": snapshot.strategy,
            "settings": snapshot.settings if isinstance(snapshot.settings, dict) else {},
            "experiment": snapshot.experiment,
            "random": snapshot.random,
            "history": {"lines": snapshot.history.lines, "size": snapshot.history.size, "crc32": snapshot.history.crc32},
            "records": {name: describe(records, add) for name, records in snapshot.records.items()},
            "nodes": {str(node): describe(state, add) for node, state in snapshot.nodes.items()},
        }
        archive.writestr(_MANIFEST, json.dumps(manifest))


def _read(members: Members) -> Snapshot:
    manifest = fields.typed(json.loads(members.take(_MANIFEST)), dict, "the manifest")
    format_ = fields.whole(fields.field(manifest, "format", "the manifest"), "format")
    if format_ not in _READ:
        raise ValueError(f"format {format_}, where this version reads {_READ[0]} to {_READ[-1]}")

    def get(name: str) -> Any:
        return fields.field(manifest, name, f"the manifest of format {format_}")

    def find(number: int) -> bytes:
        return members.take(f"{number}.npy")

    def rebuilt(name: str) -> dict[str, RecordDict]:
        return {key: rebuild(entry, find) for key, entry in fields.typed(get(name), dict, name).items()}

    records = rebuilt("records")
    nodes = {fields.key_number(node, "the id of a node"): state for node, state in rebuilt("nodes").items()}
    members.finish()
    inherited = upgrade_checkpoint(manifest, records)
    rounds = sorted(inherited.metrics.keys() | inherited.notes.keys())
    return Snapshot(
        fields.whole(get("round"), "round"),
        fields.typed(get("run"), str, "run"),
        fields.typed(get("strategy"), str, "strategy"),
        fields.typed(get("random"), dict, "random"),
        records,
        nodes,
        _mark(fields.typed(get("history"), dict, "history")),
        tuple(Entry(round_, inherited.metrics.get(round_, {}), tuple(inherited.notes.get(round_, ()))) for round_ in rounds),
        _settings(manifest),
        fields.typed(get("experiment"), dict, "experiment"),
        inherited.changed_defaults,
    )


def _mark(table: dict[str, Any]) -> Mark:
    lines, size, crc32 = (
        fields.whole(fields.field(table, name, "history"), f"history: {name}") for name in ("lines", "size", "crc32")
    )
    return Mark(lines, size, crc32)
