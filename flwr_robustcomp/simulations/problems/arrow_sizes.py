"""The sizes that Parquet and Arrow files decode to. pyarrow is imported only if there is such a file."""

from __future__ import annotations

import io
import struct
from collections.abc import Iterator
from typing import IO, Any, NamedTuple

__all__ = ["arrow_file_sizes", "arrow_stream_sizes", "parquet_sizes"]

_BYTES_PER_VALUE = 4
"""The least that a value is taken to need in memory."""

_FEW_ROWS = 64
"""The rows that are decoded at a time where only that tells their size."""

# The fields' positions in their tables, from Arrow's Message.fbs and File.fbs.
_MESSAGE_HEADER, _DICTIONARY_DATA = 2, 1
_BATCH_NODES, _BATCH_BUFFERS, _BATCH_COMPRESSION = 1, 2, 3
_FOOTER_DICTIONARIES, _FOOTER_BATCHES = 2, 3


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
        yield from map(_repeated_in_batch, reader.iter_batches(row_groups=[index], columns=by_index))
        if by_prefix:
            yield from (batch.nbytes for batch in reader.iter_batches(_FEW_ROWS, [index], by_prefix))


def arrow_stream_sizes(file: IO[bytes]) -> Iterator[int]:
    """Yield the sizes that an Arrow stream's messages declare, and then of the values that it stores once and repeats."""
    import pyarrow as pa  # noqa: PLC0415 (as above)

    yield from map(_declared_bytes, pa.ipc.MessageReader.open_stream(file))
    file.seek(0)
    yield from map(_repeated_in_batch, pa.ipc.open_stream(file))


def arrow_file_sizes(file: IO[bytes]) -> Iterator[int]:
    """Yield the same for Arrow's file format, whose footer says where the messages are."""
    import pyarrow as pa  # noqa: PLC0415 (as above)

    end = file.seek(-struct.calcsize("<i6s"), io.SEEK_END)
    (length,) = struct.unpack_from("<i", file.read())
    file.seek(end - length)
    footer = _Table.root(file.read(length))
    for field in (_FOOTER_DICTIONARIES, _FOOTER_BATCHES):
        for start, *_ in footer.structs(field, "<qqq"):
            file.seek(start)
            yield _declared_bytes(pa.ipc.read_message(file))
    reader = pa.ipc.open_file(file)
    for index in range(reader.num_record_batches):
        yield _repeated_in_batch(reader.get_batch(index))


def _declared_bytes(message: Any) -> int:
    """Return the size of a message's arrays from its header, because pyarrow tells it only after decompressing them."""
    if message.type == "schema":
        return 0
    batch = _Table.root(message.metadata.to_pybytes()).table(_MESSAGE_HEADER)
    if message.type == "dictionary":
        batch = batch.table(_DICTIONARY_DATA)
    values = sum(count for count, _ in batch.structs(_BATCH_NODES, "<qq"))
    buffers = batch.structs(_BATCH_BUFFERS, "<qq")
    sizes = [size for _, size in buffers]
    if batch.has(_BATCH_COMPRESSION):  # then a buffer begins with its whole size, or with -1 if it is stored as it is
        sizes = [max(size, *struct.unpack_from("<q", message.body, start)) for start, size in buffers if size]
    return int(max(sum(sizes), _BYTES_PER_VALUE * values))


def _repeated_in_batch(batch: Any) -> int:
    return sum(map(_repeated_bytes, batch.columns))


def _repeated_bytes(array: Any) -> int:
    """Return the bytes that an array's dictionaries and views expand to."""
    import pyarrow as pa  # noqa: PLC0415 (as above)
    import pyarrow.compute as pc  # noqa: PLC0415

    if isinstance(array, pa.DictionaryArray):
        entries = array.dictionary
        if isinstance(entries, pa.BinaryArray | pa.StringArray | pa.LargeBinaryArray | pa.LargeStringArray):
            return int(pc.sum(pc.binary_length(entries).take(array.indices)).as_py() or 0)
        return int(len(array) * entries.nbytes // max(1, len(entries)))
    if isinstance(array, pa.BinaryViewArray | pa.StringViewArray):  # a view is four int32, of which the first is its length
        views = pa.Array.from_buffers(pa.int32(), 4 * len(array), [None, array.buffers()[1]], offset=4 * array.offset)
        return int(views.to_numpy()[::4].sum())
    if isinstance(array, pa.StructArray):
        return sum(map(_repeated_bytes, array.flatten()))
    return _repeated_bytes(array.values) if hasattr(array, "values") else 0


class _Table(NamedTuple):
    """A table in FlatBuffers, the format of Arrow's headers."""

    buffer: bytes
    start: int

    @classmethod
    def root(cls, buffer: bytes) -> _Table:
        """Return the outermost table."""
        return cls(buffer, *struct.unpack_from("<I", buffer))

    def has(self, field: int) -> bool:
        """Whether a field is set."""
        return self._offset(field) != 0

    def table(self, field: int) -> _Table:
        """Return the table in a field."""
        return _Table(self.buffer, self._target(field))

    def structs(self, field: int, layout: str) -> list[tuple[int, ...]]:
        """Return the vector of structs in a field; it is empty if the field is not set."""
        if not self.has(field):
            return []
        vector, size = self._target(field), struct.calcsize(layout)
        return [struct.unpack_from(layout, self.buffer, vector + 4 + size * i) for i in range(self._number("<I", vector))]

    def _target(self, field: int) -> int:
        position = self.start + self._offset(field)
        return position + self._number("<I", position)

    def _offset(self, field: int) -> int:
        offsets, entry = self.start - self._number("<i", self.start), 4 + 2 * field
        return self._number("<H", offsets + entry) if entry < self._number("<H", offsets) else 0

    def _number(self, layout: str, position: int) -> int:
        return int(struct.unpack_from(layout, self.buffer, position)[0])
