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

from flwr_robustcomp.migrations.defaults import Release
from flwr_robustcomp._internal.files import PRIVATE_FILE, PRIVATE_FOLDER, open_regular, replacing, sync_folder
from flwr_robustcomp.checkpoints import fields
from flwr_robustcomp.checkpoints.history import HISTORIES, Entry, Mark
from flwr_robustcomp.checkpoints.records import describe, rebuild
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.migrations.transport import upgrade_transport
from flwr_robustcomp.strategies.defence.recorded_chain import FORMER_RECORD
from flwr_robustcomp.strategies.robust_compressed import RobustCompressed

__all__ = ["CHECKPOINT_FILE", "Members", "Snapshot", "read_settings", "read_snapshot", "take_rounds", "write_snapshot"]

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


_SCENARIO_RECORDS = "robustcomp.records"
"""Key in the ServerApp's state under which `run_scenario` stored its round records in checkpoint format 1."""


def take_rounds(records: dict[str, RecordDict]) -> tuple[Entry, ...]:
    """Remove and return the per-round metrics that checkpoint format 1 stored in ``records``; ValueError if malformed."""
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
"""Name of the main file in a checkpoint's folder, with the model and the run's state."""

_FORMAT = 12
# 1 and 2 also hold the state of NumPy's generator, which is ignored. Up to 3, `_compat.resuming` finds the former aggregation.
# 5 adds the state of "extrapolation" and the mark of former stages, which a reader of 4 would silently drop.
# 6 names the chain, which a reader of 5 would guess wrongly.
# 7 adds the best model, and the nodes that stay out, which a reader of 6 would let in.
# 8 adds the first rounds' agreement, and the stage "leniency", which a reader of 7 would silently leave out.
# It also adds the nodes' changes and evaluations, and to the record "rollback" the known nodes, branch and promised rounds.
# 9 adds the bits that the server has raised, and folded payloads, which a reader of 8 would send to nodes that lack them.
# 10 has the bits of each array, and version 3 of arraywise.
# 11 adds the nodes' last responses and their deviation, and three fields of the downlink, which a reader of 10 would refuse.
# 12 adds the app's variables, the experiment and the run's identity, which a reader of 11 would silently drop.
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
        The history that format 1 stored in the snapshot itself; read, but never written.
    settings : dict or str
        The run's resolved settings; for formats 1 and 2, which have none, the release that wrote them.
    experiment : dict
        The settings that a start must share to resume the run; empty up to format 11.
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
    """Read a checkpoint's settings without loading its arrays; None if it is unreadable or not from this ``run``.

    Old checkpoints hold no settings, and give the package release that wrote them.
    """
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
        fields.typed(manifest.get("experiment", {}), dict, "experiment"),
    )
    members.finish()
    if format_ < 4 and RobustCompressed.state_record in records.get("strategy", ()):
        records["strategy"][FORMER_RECORD] = ConfigRecord()
    upgrade_transport(records, snapshot.settings)
    return snapshot


def _mark(table: dict[str, Any]) -> Mark:
    lines, size, crc32 = (
        fields.whole(fields.field(table, name, "history"), f"history: {name}") for name in ("lines", "size", "crc32")
    )
    return Mark(lines, size, crc32)
