"""The check of what a folder's compressed files unpack to together, before a library reads any of them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from flwr_robustcomp._internal.user_files import check_unpacked, unpacked_sizes

__all__ = ["check_files"]

_BYTES_PER_VALUE = 4
"""The least that a value of a Parquet file is taken to need in memory."""


def check_files(source: Path, files: Sequence[Path]) -> None:
    """Raise `ConfigurationError` as soon as the ``files`` of ``source``, a folder or one file, unpack past the limit."""
    packed, unpacked = sum(file.stat().st_size for file in files), 0
    for file in files:
        for size in _parquet_sizes(file) if file.suffix.lower() == ".parquet" else unpacked_sizes(file):
            unpacked += size
            check_unpacked(source, packed, unpacked)


def _parquet_sizes(path: Path) -> Iterator[int]:
    """Yield the sizes of a Parquet file's columns, and then of the values that it stores once and repeats."""
    import pyarrow as pa  # noqa: PLC0415 (comes with datasets, and is slow to import)
    import pyarrow.parquet as pq  # noqa: PLC0415

    with contextlib.suppress(OSError, pa.ArrowException):  # its reader says what is wrong with it
        metadata = pq.read_metadata(path)
        for index in range(metadata.num_row_groups):
            chunks = [metadata.row_group(index).column(column) for column in range(metadata.num_columns)]
            yield sum(max(chunk.total_uncompressed_size, _BYTES_PER_VALUE * chunk.num_values) for chunk in chunks)
            names = [one.path_in_schema for one in chunks if one.has_dictionary_page and one.physical_type == "BYTE_ARRAY"]
            with pq.ParquetFile(path, metadata=metadata, read_dictionary=names) as file:
                for batch in file.iter_batches(row_groups=[index], columns=names):
                    yield sum(map(_repeated_bytes, batch.columns))


def _repeated_bytes(array: Any) -> int:
    """Return the bytes that an Arrow array's dictionaries expand to."""
    import pyarrow as pa  # noqa: PLC0415 (as above)
    import pyarrow.compute as pc  # noqa: PLC0415

    if isinstance(array, pa.DictionaryArray):
        return int(pc.sum(pc.binary_length(array.dictionary).take(array.indices)).as_py() or 0)
    if isinstance(array, pa.StructArray):
        return sum(map(_repeated_bytes, array.flatten()))
    return _repeated_bytes(array.values) if pa.types.is_nested(array.type) else 0
