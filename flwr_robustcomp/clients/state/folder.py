"""The state folder: large client state lives in memory-mapped files, which `Context.state` names and which expire.

The expiry of state files that other runs have left on a node. A node is not told that a run has ended, and no process lasts
between two messages to hold a lock. So a run counts as ended by how long its files have been unused, and by how many other runs
have used the node since.

The outermost mod loads and saves the files, so no other mod knows about them. File names derive from the run, node, record and
version, so a state cannot point outside the folder. A file's previous version is kept, because Flower saves `Context.state`
only after the reply, and a crash leaves it naming that version. A CRC-32 detects stale or damaged files, not forgery.
"""

from __future__ import annotations

import contextlib
import copy
import hashlib
import mmap
import os
import platform
import re
import sys
import time
import zlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Literal, Self, TypeVar, cast

from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.clientapp.typing import ClientAppCallable
from pydantic import Field

from flwr_robustcomp._internal.files import make_private, open_regular, replacing
from flwr_robustcomp._internal.heap import trim_heap
from flwr_robustcomp.clients.node_config import STATE_FOLDER, node_paths
from flwr_robustcomp.errors import WireError, require
from flwr_robustcomp.wire.downlink.records import array_bytes, shares_data
from flwr_robustcomp.wire.flower import LOG, with_content
from flwr_robustcomp.wire.flower.containers import records_in
from flwr_robustcomp.wire.flower.supernode import flower_home, supernode_address
from flwr_robustcomp.wire.typed_record import TypedRecord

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


SMALLEST = 1 << 20
"""State records of at least this many bytes are stored as files in the default folder; Flower copies smaller ones quickly."""

_LOSSES = "robustcomp.folder-losses"
"""Name of the ConfigRecord that counts consecutive messages for which the node's state files were missing."""

_MOST_LOSSES = 2


def default_folder(state: RecordDict) -> Path | None:
    """Return this SuperNode's default state folder; None in a simulation, or if its files have repeatedly disappeared.

    The name derives from the SuperNode's address, which is unique among running SuperNodes and usually survives a restart.
    """
    if (address := supernode_address()) is None or _losses(state) >= _MOST_LOSSES:
        return None
    try:
        home = flower_home().absolute()
    except RuntimeError:  # a user without a home
        return None
    return home / "robustcomp-state" / hashlib.sha256(f"{platform.node()} {address}".encode()).hexdigest()[:16]


def protect(folder: Path) -> None:
    """Make a default folder, and the one that holds it, private if they exist."""
    make_private(folder.parent)
    make_private(folder)


def count_loss(state: RecordDict, *, lost: bool) -> None:
    """Count, in the node's state, the consecutive messages at which its state files were missing; reset unless ``lost``.

    Files go missing when, for example, each message is handled in a new container.
    """
    if not lost:
        state.pop(_LOSSES, None)
        return
    state[_LOSSES] = ConfigRecord({"count": _losses(state) + 1})
    if _losses(state) == _MOST_LOSSES:
        LOG.warning("Files do not last on this node, so Flower keeps its vectors from now on. Set robustcomp.state_folder")


def _losses(state: RecordDict) -> int:
    count = state.config_records.get(_LOSSES, ConfigRecord()).get("count")
    return count if isinstance(count, int) else 0


def clean_up(folder: Path, node_id: int) -> None:
    """Delete state files left by this SuperNode's earlier node ids and addresses, or abandoned by other SuperNodes."""
    for path in folder.parent.glob("*/*robustcomp-*"):  # half written ones, too
        with contextlib.suppress(OSError):
            former = (path.parent == folder) != path.name.startswith(f"robustcomp-{node_id}-")
            if former or time.time() - path.stat().st_mtime > ABANDONED:
                path.unlink()


_ALIGNED = 64
"""The alignment of each array in a state file, in bytes; NumPy would copy unaligned data."""


class Filed(TypedRecord):
    """The entry in a node's state that describes the file holding an ArrayRecord's bytes.

    Attributes
    ----------
    run : int
        The run that wrote the first file.
    version : int
        Incremented each time the record is written.
    sizes : tuple of int
        Bytes of each array.
    checksum : int
        CRC-32 of the arrays' bytes. It detects a wrong file, not forgery.

    Examples
    --------
    >>> import tempfile, torch
    >>> from pathlib import Path
    >>> from flwr_robustcomp import to_arrays
    >>> from flwr_robustcomp.clients.state.folder import Filed, hollow
    >>> record = to_arrays({"e": torch.ones(3)})
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     filed = Filed.write(Path(folder) / "e.state", record, run=1, version=1)
    ...     loaded = filed.read_from(Path(folder) / "e.state", hollow(record))
    >>> loaded["e"].numpy()
    array([1., 1., 1.], dtype=float32)
    """

    format: Literal[1] = 1
    run: int
    version: Annotated[int, Field(ge=1)]
    sizes: Annotated[tuple[int, ...], Field(strict=False)]
    checksum: int

    @classmethod
    def write(cls, path: Path, record: ArrayRecord, *, run: int, version: int) -> Self:
        """Write the bytes of a record's arrays to a file atomically, and return its description; `OSError` on failure."""
        checksum, sizes = 0, []
        with replacing(path, mode=0o600) as file:  # the state leaks information about the node's data
            for array in record.values():
                file.write(array.data)
                file.write(bytes(_padding(len(array.data))))
                checksum = zlib.crc32(array.data, checksum)
                sizes.append(len(array.data))
        return cls(run=run, version=version, sizes=tuple(sizes), checksum=checksum)

    def read_from(self, path: Path, empty: ArrayRecord) -> ArrayRecord:
        """Return a record with the array names, dtypes and shapes of ``empty``, and the file's bytes, mapped except on Windows.

        Raises `OSError` if the file is missing or unreadable, and `ValueError` if its size or checksum is wrong.
        """
        size = sum(length + _padding(length) for length in self.sizes)
        with open_regular(path) as file:
            if (file_size := os.fstat(file.fileno()).st_size) != size or len(empty) != len(self.sizes):
                raise ValueError(f"{path} has {file_size} bytes in the place of {size}")
            if sys.platform == "win32":  # which cannot delete a file while any array still maps it
                whole = memoryview(file.read())
            else:
                whole = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        record, start, checksum = ArrayRecord(), 0, 0
        for (name, array), length in zip(empty.items(), self.sizes, strict=True):
            data = whole[start : start + length]
            record[name] = _with_data(array, cast("bytes", data))  # a memoryview acts as bytes, but lacks their methods
            start += length + _padding(length)
            checksum = zlib.crc32(data, checksum)
            release_pages(record)
        if checksum != self.checksum:
            raise ValueError(f"{path} has another content than was written")
        return record


def is_mapped(record: ArrayRecord) -> bool:
    """Whether some of a record's data are views of a state file."""
    return not all(isinstance(array.data, bytes) for array in record.values())


def release_pages(record: ArrayRecord) -> None:
    """Give back the memory in which the parts of a record's file were read, if it has one. They can still be read again."""
    data: object = next((array.data for array in record.values()), None)
    if isinstance(data, memoryview) and isinstance(data.obj, mmap.mmap):
        data.obj.madvise(mmap.MADV_DONTNEED)


def hollow(record: ArrayRecord) -> ArrayRecord:
    """Return a record with the names, dtypes and shapes of its arrays, and without their bytes."""
    empty = ArrayRecord()
    for name, array in record.items():
        empty[name] = _with_data(array, b"")
    return empty


def in_memory(record: ArrayRecord) -> ArrayRecord:
    """Return the record with memory-mapped data copied into bytes, so that it needs no file and Flower can send it."""
    if not is_mapped(record):
        return record
    unfiled = ArrayRecord()
    for name, array in record.items():
        unfiled[name] = _with_data(array, bytes(array.data))
        release_pages(record)
    return unfiled


def _with_data(array: Array, data: bytes) -> Array:
    other = Array(array.dtype, tuple(array.shape), array.stype, b"")
    other.data = data  # bypasses the constructor, which accepts only bytes
    return other


def _padding(length: int) -> int:
    return -length % _ALIGNED


SETTING = STATE_FOLDER
"""The key in a SuperNode's ``--node-config`` that sets the state folder. An app should not choose where a node writes."""

OPEN_FOLDER: ContextVar[Path | None] = ContextVar("state_folder", default=None)
"""The node's configured state folder while a message is handled, else None. Inner mods read it here, not in the node config."""

_OPEN_FILES: ContextVar[_Files | None] = ContextVar("state_files", default=None)

_FORMAT = 1
_FORMAT_FILE = "robustcomp.format-"
"""Prefix of an empty file's name, which ends in the format version of a node's state folder. No such file means version 1."""

_FILED = ".file"
"""Appended to the name of a state record whose data is in a file, this names the record with that file's metadata."""

_OURS = re.compile(r"robustcomp\.([a-z.-]+)")
"""Matches the names of this package's records in a node's state; the group captures the part that is used in file names."""

T = TypeVar("T")


def state_folder(node_config: Mapping[str, object]) -> Path | None:
    """Return the state folder that a node's config sets, or None.

    Raises
    ------
    ConfigurationError
        For a relative path, or for an unknown key that begins with ``robustcomp``.

    Examples
    --------
    >>> from flwr_robustcomp.clients.state.folder import state_folder
    >>> state_folder({"robustcomp.state-folder": "/var/lib/flower-state"}).name
    'flower-state'
    """
    return node_paths(node_config).get(SETTING)


def with_vectors(context: Context, handle: Callable[[Context], T]) -> T:
    """Call ``handle`` with the node's state loaded from its state folder, and write the state back, even if ``handle`` raises.

    With a configured folder, all of this package's vectors go into files. A deployed node without one stores the large ones in
    its `default_folder`.

    Flower saves `Context.state` only after the reply, so a process that dies earlier leaves a state that names the previous
    files. They therefore stay until the next write. If a file is missing or corrupt, its vector is lost and starts afresh.
    """
    folder = named = state_folder(context.node_config)
    if named is None and _OPEN_FILES.get() is None:
        folder = default_folder(context.state)
    names = {name.removesuffix(_FILED) for name in context.state if name.endswith(_FILED) and _OURS.fullmatch(name)}
    if folder is None and not names:
        return handle(context)
    if folder is not None:
        _check_format(folder)
    filed = _filed_in(context.state, names)
    begins = not any(map(_OURS.fullmatch, context.state))
    run = next((entry.run for entry in filed.values()), context.run_id)
    files = _Files(folder, context.node_id, run, smallest=1 if named else SMALLEST, before=filed)
    read = {name: files.read(name, entry, context.state.get(name)) for name, entry in filed.items()}
    vectors = {name: arrays for name, arrays in read.items() if arrays is not None}
    if named is None and folder is not None:
        if begins:
            clean_up(folder, context.node_id)
        if filed:
            count_loss(context.state, lost=not vectors)
            files.folder = default_folder(context.state)
    loaded = copy.copy(context)
    loaded.node_config = {key: value for key, value in context.node_config.items() if key.replace("-", "_") != SETTING}
    emptied = names | {name + _FILED for name in names}
    loaded.state = RecordDict({**{name: record for name, record in context.state.items() if name not in emptied}, **vectors})
    opened, inside = OPEN_FOLDER.set(named), _OPEN_FILES.set(files)
    try:
        return handle(loaded)
    finally:
        OPEN_FOLDER.reset(opened)
        _OPEN_FILES.reset(inside)
        kept = files.put(loaded.state)
        for name in set(context.state) - set(kept):
            del context.state[name]
        context.state.update(kept)
        if named is None and folder is not None:
            protect(folder)
        if folder is not None:
            with contextlib.suppress(OSError):  # it is there already, or the node has stored nothing
                (folder / f"{_FORMAT_FILE}{_FORMAT}").touch(0o600, exist_ok=False)


def filed_now(name: str, record: ArrayRecord) -> ArrayRecord:
    """Write a record that is to become part of the state, and return it as read from its file; without one, as it is."""
    files = _OPEN_FILES.get()
    if files is None or (filed := files.write(name, record)) is None:
        return record
    return files.read(name, filed, hollow(record)) or record


def _check_format(folder: Path) -> None:
    """Raise `ConfigurationError` if the state folder has another release's format, whose files would be misread or deleted."""
    with contextlib.suppress(OSError):
        for path in folder.glob(f"{_FORMAT_FILE}*"):
            version = path.name.removeprefix(_FORMAT_FILE)
            require(version == str(_FORMAT), f"the format of {SETTING}", version, f"{_FORMAT} (or upgrade the package)")


def _filed_in(state: RecordDict, names: Collection[str]) -> dict[str, Filed]:
    """Return the file metadata of each named state record; skip a record, with a warning, if its metadata is unreadable."""
    filed = {}
    for name in names:
        try:
            filed[name] = Filed.read(state[name + _FILED])
        except WireError as error:
            LOG.warning("%s is dropped, of another format than this version's: %s", name, error)
    return filed


@dataclass
class _Files:
    """Reads, writes and deletes the state files of one node, while it handles a message."""

    folder: Path | None
    node: int
    run: int
    smallest: int
    """The minimum size in bytes of a record that is stored in a file."""
    before: Mapping[str, Filed]
    """The files that the state named when the message arrived, by record name."""
    _read: list[tuple[str, Filed, ArrayRecord]] = field(default_factory=list, init=False)
    _is_cleared: bool = field(default=False, init=False)

    def name(self, record: str, version: int) -> str:
        """Return the file name for a version of a record. It is built from validated parts, so it cannot leave the folder."""
        return f"{self._prefix}{record.removeprefix('robustcomp.')}.{version}.state"

    @property
    def _prefix(self) -> str:
        return f"robustcomp-{self.node}-{self.run}-"

    def read(self, name: str, filed: Filed, empty: object) -> ArrayRecord | None:
        """Load a record from its file, given its `hollow` form; None, with a warning, if the file is missing or corrupt."""
        try:
            if self.folder is None:
                raise ValueError(f"the node's config has no {SETTING} any more")
            if not isinstance(empty, ArrayRecord):
                raise ValueError("the state does not say what it is")
            path = self.folder / self.name(name, filed.version)
            with contextlib.suppress(OSError):
                os.utime(path)  # a file that is only read is in use too
            record = filed.read_from(path, empty)
        except (OSError, ValueError) as error:
            LOG.warning("What this node kept as %s is lost, and begins anew: %s", name, error)
            return None
        self._read.append((name, filed, record))
        return record

    def write(self, name: str, record: ArrayRecord) -> Filed | None:
        """Write the next version of a record; None if it is too small for a file, or if the folder cannot be written."""
        if self.folder is None or array_bytes(record) < self.smallest:
            return None
        version = self.before[name].version + 1 if name in self.before else 1
        try:
            if not self._is_cleared:
                self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
                self._clear(self.folder)
                self._is_cleared = True
            return Filed.write(self.folder / self.name(name, version), record, run=self.run, version=version)
        except OSError as error:
            LOG.warning("%s cannot be written, so that Flower keeps this node's vectors: %s", SETTING, error)
            self.folder = None
            return None

    def put(self, state: RecordDict) -> RecordDict:
        """Write the changed records to files, and return the state with references to the files in place of the data."""
        kept = RecordDict()
        for name in self.before.keys() - state.keys() if self.folder is not None else ():
            self._remove(name, self.before[name])
        for name, record in state.items():
            kept[name] = record
            if not isinstance(record, ArrayRecord) or not _OURS.fullmatch(name):
                continue
            filed = self._file_of(name, record) or self.write(name, record)
            if filed is None:
                kept[name] = in_memory(record)
            else:
                kept[name], kept[name + _FILED] = hollow(record), filed.record()
        return kept

    def _file_of(self, name: str, record: ArrayRecord) -> Filed | None:
        """Return the file from which a record was read, unless it has changed since."""
        return next((filed for known, filed, read in self._read if known == name and shares_data(record, read)), None)

    def _remove(self, name: str, filed: Filed) -> None:
        """Delete the last two file versions of a record removed from the node's state, so that they are not left behind."""
        for version in (filed.version - 1, filed.version):
            with contextlib.suppress(OSError):
                (cast("Path", self.folder) / self.name(name, version)).unlink()

    def _clear(self, folder: Path) -> None:
        """Delete this run's state files in ``folder``, except those of ``before``, and those of the node's ended runs."""
        named = {self.name(name, filed.version) for name, filed in self.before.items()}
        of_node = set(folder.glob(f"robustcomp-{self.node}-*"))
        of_run = {path for path in of_node if path.name.startswith(self._prefix)}
        for path in [*of_run, *expired(of_node - of_run)]:
            if path.name not in named:
                with contextlib.suppress(OSError):  # such as one that is open in another program, on Windows
                    path.unlink()


def call_with_own_copy(call_next: ClientAppCallable, message: Message, context: Context) -> Message:
    """Call the app with the message's mapped records as ordinary bytes, which it can free by removing the arrays."""
    mapped = {key: record for key, record in records_in(message.content, ArrayRecord).items() if is_mapped(record)}
    if not mapped:
        return call_next(message, context)
    request = with_content(
        message, RecordDict({**message.content, **{key: in_memory(record) for key, record in mapped.items()}})
    )
    reply = call_next(request, context)
    del request
    trim_heap(array_bytes(message.content))  # the update is now measured against the file's pages
    return reply
