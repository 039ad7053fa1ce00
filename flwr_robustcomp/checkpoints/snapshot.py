"""The checkpoint file, replaced atomically."""

from __future__ import annotations

import contextlib
import json
import os
import zipfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO

from flwr.app import ConfigRecord, MetricRecord, RecordDict

from flwr_robustcomp._compat.defaults import Release
from flwr_robustcomp._internal.files import open_regular, replacing
from flwr_robustcomp.checkpoints import fields
from flwr_robustcomp.checkpoints.history import HISTORIES, Entry, Mark
from flwr_robustcomp.checkpoints.records import describe, rebuild
from flwr_robustcomp.errors import ConfigurationError

__all__ = ["CHECKPOINT_FILE", "Members", "Snapshot", "read_settings", "read_snapshot", "take_rounds", "write_snapshot"]

_ENCRYPTED = 0x1


class Members:
    """The members of an archive, to be taken out once each.

    Parameters
    ----------
    file : binary file
        Open at its start.

    Raises
    ------
    ValueError, zipfile.BadZipFile
        If it is no zip archive, or one that this package does not write: with members that are deflated, encrypted, there
        twice, or together larger than the file. What is read is then never larger than what lies on the disk.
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
        """Return a member; ValueError if it is missing or was taken before, for a file may refer to one a million times."""
        if name not in self._left:
            raise ValueError(f"member {name!r} must be there, and be referred to once")
        self._left.remove(name)
        return self._archive.read(name)

    def finish(self) -> None:
        """Raise ValueError if members are left that nothing refers to."""
        if self._left:
            raise ValueError(f"nothing refers to member {min(self._left)!r}")


_SCENARIO_RECORDS = "robustcomp.records"
"""Where `run_scenario` kept the records of its rounds, in the ServerApp's state."""


def take_rounds(records: dict[str, RecordDict]) -> tuple[Entry, ...]:
    """Take the rounds out of the records of a snapshot of format 1, as entries of a history.

    Raises
    ------
    ValueError
        If the records hold something else in their place.
    """
    metrics: dict[int, dict[str, MetricRecord]] = {}
    for name in HISTORIES:
        for key, record in records.pop(name, RecordDict()).items():
            if not isinstance(record, MetricRecord):
                raise ValueError(f"{name} must hold metrics, got a {type(record).__name__}")
            metrics.setdefault(fields.key_number(key, f"a round of {name}"), {})[name] = record
    notes: dict[int, list[Any]] = {}
    kept = records.get("app", RecordDict()).pop(_SCENARIO_RECORDS, ConfigRecord({"rounds": []}))
    lines = fields.field(dict(kept), "rounds", _SCENARIO_RECORDS)
    for line in fields.typed(lines, list, f"the rounds of {_SCENARIO_RECORDS}"):
        note = fields.typed(json.loads(line), dict, f"a round of {_SCENARIO_RECORDS}")
        notes.setdefault(fields.whole(fields.field(note, "round", _SCENARIO_RECORDS), "round"), []).append(note)
    return tuple(
        Entry(round_, metrics.get(round_, {}), tuple(notes.get(round_, ()))) for round_ in sorted(metrics.keys() | notes.keys())
    )


CHECKPOINT_FILE = "checkpoint.npz"
"""Name of the file in a checkpoint's folder."""

_FORMAT = 4
# 1 and 2 also hold the state of NumPy's generator, which is ignored. Up to 3, `_compat.resuming` finds the former aggregation.
_READ = (1, 2, 3, 4)
_MANIFEST = "manifest.json"


@dataclass(frozen=True)
class Snapshot:
    """A run after one of its rounds.

    Attributes
    ----------
    round_ : int
        The last round that ended; 0 before the first.
    run : str
        Which run it is; a run goes on only from its own.
    strategy : str
        The types of the strategy and of those inside it.
    random : dict
        The state of the generator that samples nodes, as `sampler_state` gives it.
    records : dict of str to RecordDict
        ``model``, ``strategy`` and ``app``.
    nodes : dict of int to RecordDict
        `Context.state` of every node by its id, where the grid keeps them.
    history : Mark
        How much of the history beside it is part of it.
    rounds : tuple of Entry
        Rounds that stand in the file itself and in no history; only format 1 has any, and they are not written.
    settings : dict or str
        The run's resolved settings; for formats 1 and 2, which have none, the release that wrote them.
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


def write_snapshot(path: Path, snapshot: Snapshot) -> None:
    """Write a snapshot so that a reader finds the old one or the new one, whenever the writer is killed.

    Parameters
    ----------
    path : Path
        The file; missing folders are made.
    snapshot : Snapshot
        What to write.

    Raises
    ------
    ConfigurationError
        If the folder cannot be written, or the disk is full. The old one is then whole, and nothing lies beside it.

    Notes
    -----
    A zip archive, stored and not deflated: ``manifest.json``, and the bytes of Array i as ``i.npy``, which for dense Arrays
    is npy's own format, so that ``numpy.load(path)["0"]`` reads them. Every member has a CRC-32.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with replacing(path) as file:
            _write(file, snapshot)
            file.flush()
            os.fsync(file.fileno())
        with contextlib.suppress(PermissionError):  # Windows cannot open a folder
            folder = os.open(path.parent, os.O_RDONLY)
            try:
                os.fsync(folder)  # the new names, the history's among them, must survive a power cut too
            finally:
                os.close(folder)
    except OSError as error:
        raise ConfigurationError(f"checkpoint must be a writable folder, got {str(path.parent)!r}: {error.strerror}") from error


def read_snapshot(path: Path) -> Snapshot | None:
    """Read a snapshot; None where there is no file.

    Raises
    ------
    ConfigurationError
        If the file is not a checkpoint, is damaged, or is of another version.
    """
    try:
        with open_regular(path) as file:
            return _read(Members(file))
    except FileNotFoundError:
        return None
    except Exception as error:  # zipfile and json raise a dozen types; whatever it is, the file is at fault
        raise fields.damaged(path, error) from error


def read_settings(path: Path, run: str) -> dict[str, Any] | Release | None:
    """Read `Snapshot.settings` without the arrays; None unless the file is a checkpoint of this run."""
    with contextlib.suppress(Exception), open_regular(path) as file:  # `read_snapshot` says what is wrong with it
        manifest = json.loads(Members(file).take(_MANIFEST))
        if manifest["run"] == run:
            return _settings(manifest)
    return None


def _settings(manifest: dict[str, Any]) -> dict[str, Any] | Release:
    releases: dict[int, Release] = {1: "0.1.0", 2: "0.2.0"}
    return releases.get(manifest["format"]) or fields.typed(manifest.get("settings", {}), dict, "settings")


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

    snapshot = Snapshot(
        fields.whole(get("round"), "round"),
        fields.typed(get("run"), str, "run"),
        fields.typed(get("strategy"), str, "strategy"),
        fields.typed(get("random"), dict, "random"),
        records := rebuilt("records"),
        {fields.key_number(node, "the id of a node"): state for node, state in rebuilt("nodes").items()},
        Mark() if format_ == 1 else _mark(fields.typed(get("history"), dict, "history")),
        take_rounds(records) if format_ == 1 else (),
        _settings(manifest),
    )
    members.finish()
    return snapshot


def _mark(table: dict[str, Any]) -> Mark:
    lines, size, crc32 = (
        fields.whole(fields.field(table, name, "history"), f"history: {name}") for name in ("lines", "size", "crc32")
    )
    return Mark(lines, size, crc32)
