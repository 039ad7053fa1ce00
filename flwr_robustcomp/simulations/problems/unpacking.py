"""The check of what a folder's compressed files unpack to together, before a library reads any of them."""

from __future__ import annotations

import contextlib
import functools
import re
import tempfile
import zipfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO

from flwr_robustcomp._internal.files import open_regular
from flwr_robustcomp._internal.user_files import SIGNATURES, ZIP, check_unpacked, decompressed
from flwr_robustcomp.simulations.problems.arrow_sizes import arrow_sizes, parquet_sizes

__all__ = ["check_files"]

_Measure = Callable[[IO[bytes]], Iterator[int]]
"""Yields the sizes of the pieces that a file of one format unpacks to, each before the next is unpacked."""

_CHUNK = 2**20


def check_files(source: Path, files: Sequence[Path]) -> None:
    """Raise `ConfigurationError` as soon as the ``files`` of ``source``, a folder or one file, unpack past the limit.

    A format is known by a file's first bytes, and may lie inside another, such as Parquet in a zip archive. 7z, RAR, HDF5,
    Lance and the members of a tar file are not measured.
    """
    packed, unpacked = sum(file.stat().st_size for file in files), 0
    for file in files:
        for size in _sizes(functools.partial(open_regular, file)):
            unpacked += size
            check_unpacked(source, packed, unpacked)


def _sizes(open_file: Callable[[], IO[bytes]]) -> Iterator[int]:
    with contextlib.suppress(Exception), open_file() as file:  # its reader says what is wrong with it
        if measure := _measure_for(file.read(16)):
            file.seek(0)
            yield from measure(file)


def _measure_for(head: bytes) -> _Measure | None:
    return next((measure for signature, measure in _MEASURES.items() if re.match(signature, head)), None)


def _zip_sizes(file: IO[bytes]) -> Iterator[int]:
    with zipfile.ZipFile(file) as archive:
        for member in archive.infolist():
            yield member.file_size
            yield from _sizes(functools.partial(archive.open, member))


def _stream_sizes(codec: str, file: IO[bytes]) -> Iterator[int]:
    with _decompressed(codec, file) as stream, tempfile.TemporaryFile() as content:
        chunk = stream.read(_CHUNK)
        measure = _measure_for(chunk)
        while chunk:
            yield len(chunk)
            if measure:
                content.write(chunk)
            chunk = stream.read(_CHUNK)
        if measure:
            content.seek(0)
            yield from measure(content)


def _decompressed(codec: str, file: IO[bytes]) -> IO[bytes]:
    if codec in SIGNATURES:
        return decompressed(codec, file)
    import pyarrow as pa  # noqa: PLC0415 (comes with datasets, which alone reads these, and is slow to import)

    stream: IO[bytes] = pa.CompressedInputStream(file, codec)
    return stream


_CODECS = SIGNATURES | {"zstd": rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18", "lz4": rb"\x04\x22\x4d\x18"}
_MEASURES: dict[bytes, _Measure] = {
    **{signature: functools.partial(_stream_sizes, codec) for codec, signature in _CODECS.items()},
    ZIP: _zip_sizes,
    b"PAR1": parquet_sizes,
    b"ARROW1|\xff\xff\xff\xff": arrow_sizes,
}
"""How to measure each format, by the pattern of its first bytes."""
