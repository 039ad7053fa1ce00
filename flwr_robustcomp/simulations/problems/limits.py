"""Size limits of the built-in problems, and of what their data files unpack to, checked before either is allocated."""

from __future__ import annotations

import contextlib
import functools
import itertools
import re
import tempfile
import zipfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO, Any

from flwr_robustcomp._internal.files import open_regular
from flwr_robustcomp._internal.user_files import SIGNATURES, ZIP, check_unpacked, decompressed
from flwr_robustcomp.errors import ConfigurationError, require

MAX_PARAMETERS = 10**9
"""The limit on a model's parameters, and on a Hessian's entries."""

MAX_FEATURES = 10**8

MAX_VALUES = 10**10
"""The limit on examples times features of a data set, which is stored as a dense matrix."""


def check_size(cause: str, count: int, limit: int, unit: str) -> None:
    """Raise `ConfigurationError` if ``count`` exceeds ``limit``: "<cause> must give at most <limit> <unit>"."""
    if count > limit:
        raise ConfigurationError(f"{cause} must give at most {limit:,} {unit}, got {count:,}")


def check_matrix(samples: int, dimension: int) -> None:
    """Raise `ConfigurationError` if a synthetic data set is too large."""
    check_size(f"problem.dimension = {dimension}", dimension, MAX_FEATURES, "features")
    check_size(f"{samples} samples of dimension {dimension}", samples * dimension, MAX_VALUES, "values")


def rows_per_node(samples: int, dimension: int, nodes: int) -> int:
    """Return samples / nodes; raise `ConfigurationError` if that is no positive integer or the data set is too large."""
    require(dimension >= 1, "problem.dimension", dimension, "at least 1")
    check_matrix(samples, dimension)
    require(samples >= nodes and samples % nodes == 0, "problem.samples", samples, f"a positive multiple of nodes ({nodes})")
    return samples // nodes


_BYTES_PER_VALUE = 4
"""The least that a value is taken to need in memory."""

_FEW_ROWS = 64
"""The rows that are decoded at a time where only that tells their size."""

_FILE_START = b"ARROW1\0\0"
"""What precedes the stream of batches in Arrow's file format."""

_COMPRESSED_BUFFER = re.compile(rb"(.{6})\0\0(?:\x28\xb5\x2f\xfd|\x04\x22\x4d\x18)", re.DOTALL)
"""Arrow begins a compressed buffer with its whole size, and then with the signature of zstd or LZ4."""


def parquet_sizes(file: IO[bytes]) -> Iterator[int]:
    """Yield the sizes of a Parquet file's columns, and then of the values that it stores once and repeats."""
    import pyarrow.parquet as pq  # noqa: PLC0415 (comes with datasets, and is slow to import)

    metadata = pq.read_metadata(file)
    widths = [max(_BYTES_PER_VALUE, column.length) for column in metadata.schema]
    for index in range(metadata.num_row_groups):
        chunks = [metadata.row_group(index).column(column) for column in range(metadata.num_columns)]
        yield sum(max(one.total_uncompressed_size, width * one.num_values) for one, width in zip(chunks, widths, strict=True))
        texts = [one for one in chunks if one.physical_type == "BYTE_ARRAY"]
        by_prefix = [one.path_in_schema for one in texts if "DELTA_BYTE_ARRAY" in one.encodings]
        by_index = [one.path_in_schema for one in texts if one.has_dictionary_page and one.path_in_schema not in by_prefix]
        reader = pq.ParquetFile(file, metadata=metadata, read_dictionary=by_index)
        yield from map(_batch_bytes, reader.iter_batches(row_groups=[index], columns=by_index))
        if by_prefix:
            yield from (batch.nbytes for batch in reader.iter_batches(_FEW_ROWS, [index], by_prefix))


def arrow_sizes(file: IO[bytes]) -> Iterator[int]:
    """Yield the sizes of the batches in Arrow's stream or file format, each before the next is read."""
    import pyarrow as pa  # noqa: PLC0415 (as above)

    is_stream = file.read(len(_FILE_START)) != _FILE_START
    if is_stream:
        file.seek(0)
    counted = 0
    with contextlib.suppress(pa.ArrowException, OSError):  # a file's batches may still be found through its footer
        for message in pa.ipc.MessageReader.open_stream(file):
            counted += _announced_bytes(message.body)
    yield counted
    file.seek(0)
    batches: Iterable[Any]
    if is_stream:
        batches = pa.ipc.open_stream(file)
    else:
        reader = pa.ipc.open_file(file)
        batches = map(reader.get_batch, range(reader.num_record_batches))
    for decoded in itertools.accumulate(map(_batch_bytes, batches)):
        if decoded > counted:
            yield decoded - counted
            counted = decoded


def _announced_bytes(body: Any) -> int:
    """Return the size that a compressed batch announces, or else 0. pyarrow would tell it only after unpacking all of it."""
    if not body or not _COMPRESSED_BUFFER.match(body):
        return 0
    return sum(int.from_bytes(size, "little") for size in _COMPRESSED_BUFFER.findall(body))


def _batch_bytes(batch: Any) -> int:
    return sum(map(_array_bytes, batch.columns))


def _array_bytes(array: Any) -> int:
    """Return the size of an array with its dictionaries and views expanded."""
    import pyarrow as pa  # noqa: PLC0415 (as above)
    import pyarrow.compute as pc  # noqa: PLC0415

    least = _BYTES_PER_VALUE * len(array)
    if isinstance(array, pa.DictionaryArray):
        entries = array.dictionary
        if isinstance(entries, pa.BinaryArray | pa.StringArray | pa.LargeBinaryArray | pa.LargeStringArray):
            return least + int(pc.sum(pc.binary_length(entries).take(array.indices)).as_py() or 0)
        return least + int(len(array) * entries.nbytes // max(1, len(entries)))
    if isinstance(array, pa.BinaryViewArray | pa.StringViewArray):  # a view is four int32, of which the first is its length
        views = pa.Array.from_buffers(pa.int32(), 4 * len(array), [None, array.buffers()[1]], offset=4 * array.offset)
        return least + int(views.to_numpy()[::4].sum())
    if isinstance(array, pa.StructArray):
        return least + sum(map(_array_bytes, array.flatten()))
    if hasattr(array, "values"):
        return least + _array_bytes(array.values)
    return max(least, int(array.nbytes))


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
