"""A small file is refused before it fills the memory, whatever its kind."""

import bz2
import gzip
import io
import lzma
import tarfile
import zipfile

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp._internal import user_files
from flwr_robustcomp._internal.tables import read_table
from flwr_robustcomp._internal.user_files import MAX_NESTING, parse_toml, read_bytes
from flwr_robustcomp.roster import load_roster
from flwr_robustcomp.simulations.problems.folder import read_folder
from flwr_robustcomp.simulations.problems.hub import load_hub
from flwr_robustcomp.simulations.problems.limits import check_files
from flwr_robustcomp.simulations.problems.models import load_saved
from flwr_robustcomp.simulations.problems.sites import load_sites

PARTS = ["a", " a ", "\ta", '"a b"', "'a b'", r'"a\"b"', '""', '"a.b"', "'\"'"]


@pytest.mark.parametrize("statement", ["{} = 1", "[{}]", "x = {{{} = 1}}"])
@pytest.mark.parametrize("parts", [*([part] for part in PARTS), PARTS])
def test_a_deep_key_never_reaches_the_parser(monkeypatch, parts, statement):
    assert parse_toml(statement.format(".".join(parts)))
    monkeypatch.delattr(user_files.tomllib, "loads")
    with pytest.raises(ValueError, match="nested at most"):
        parse_toml(statement.format(".".join(parts * (MAX_NESTING + 1))))


def test_short_rows_are_not_padded_to_a_vast_header(tmp_path):
    (path := tmp_path / "wide.csv").write_text(",".join(f"c{i}" for i in range(1100)) + "\n1,2" * 1000)
    with pytest.raises(ConfigurationError, match="rows must fill the 1,100 columns of line 1"):
        read_table(path, expect=["c0"])


def zipped(data):
    with zipfile.ZipFile(file := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("only", data)
    return file.getvalue()


@pytest.fixture
def low_limit(monkeypatch):
    monkeypatch.setattr(user_files, "_UNPACKED_BYTES", 10**6)


@pytest.mark.usefixtures("low_limit")
@pytest.mark.parametrize("compress", [gzip.compress, bz2.compress, lzma.compress, zipped])
def test_a_file_unpacks_to_the_limit_or_to_a_hundred_times_its_size(tmp_path, compress):
    path = tmp_path / "data"
    for content in (bytes(10**6), np.random.default_rng(0).bytes(20_000) + bytes(10**6)):
        path.write_bytes(compress(content))
        assert read_bytes(path) == content
    path.write_bytes(compress(bytes(10**6 + 1)))
    with pytest.raises(ConfigurationError, match="must unpack to at most 1,000,000 bytes"):
        read_bytes(path)


@pytest.mark.parametrize("name", ["roster.csv.gz", "roster.toml"])
def test_a_roster_has_a_lower_limit(tmp_path, name):
    (tmp_path / name).write_bytes(gzip.compress(b"\n" * 3 * 10**6))
    with pytest.raises(ConfigurationError, match="must unpack to at most"):
        load_roster(tmp_path / name)


@pytest.mark.usefixtures("low_limit")
def test_archives_of_images_have_the_limit(tmp_path):
    np.savez_compressed(npz := tmp_path / "data.npz", x_train=np.zeros(10**6))
    hole = tarfile.TarInfo("test_batch.bin")
    hole.pax_headers = {"GNU.sparse.map": "0,0", "GNU.sparse.realsize": str(10**7)}
    with tarfile.open(tar := tmp_path / "cifar-10-binary.tar", "w") as archive:
        archive.addfile(hole)
    for path in (npz, tar):
        with pytest.raises(ConfigurationError, match="must unpack to at most"):
            read_folder(path)


@pytest.mark.usefixtures("low_limit")
def test_a_file_of_weights_has_the_limit(tmp_path):
    np.savez_compressed(tmp_path / "start.npz", weight=np.zeros(10**6))
    with pytest.raises(ConfigurationError, match="must unpack to at most"):
        load_saved(torch.nn.Linear(1, 1), str(tmp_path / "start.npz"))


@pytest.mark.usefixtures("low_limit")
@pytest.mark.parametrize(("suffix", "compress"), [(".gz", gzip.compress), (".xz", lzma.compress), (".zip", zipped)])
def test_the_files_of_a_folder_share_one_limit(tmp_path, suffix, compress):
    for site in "ab":
        (tmp_path / f"{site}.csv{suffix}").write_bytes(compress(b"x,y\n" + b"1,2\n" * 200_000))
    for load in (lambda: load_sites(str(tmp_path), 0, label="y"), lambda: load_hub("owner/set", str(tmp_path))):
        with pytest.raises(ConfigurationError, match="must unpack to at most"):
            load()


def written(kind, column, **options):
    """Return a table with this column as a file of Parquet, or of Arrow's stream or file format with some codec."""
    table, file = pa.table({"image": column}), io.BytesIO()
    if kind == "parquet":
        pq.write_table(table, file, compression="zstd", **options)
    else:
        form, _, codec = kind.partition("-")
        with getattr(pa.ipc, f"new_{form}")(file, table.schema, options=pa.ipc.IpcWriteOptions(compression=codec)) as writer:
            writer.write_table(table)
    return file.getvalue()


def repeated(entry, count):
    return pa.DictionaryArray.from_arrays([0] * count, [entry])


TABLES = ["parquet", "stream-zstd", "stream-lz4", "file-zstd", "file-lz4"]
COLUMNS = {
    "compressed": lambda size: [{"bytes": bytes(size)}],
    "repeated": lambda size: [{"bytes": bytes(10**4)}] * (size // 10**4),
    "repeated in a list": lambda size: [["x" * 10**4]] * (size // 10**4),
    "of one length": lambda size: pa.array([bytes(10**4)] * (size // 10**4), pa.binary(10**4)),
    "run of numbers": lambda size: [[0] * 1000] * (size // 6000),
    "missing": lambda size: pa.nulls(size // 4),
    "dictionary": lambda size: pa.StructArray.from_arrays([repeated(bytes(10**4), size // 10**4)], ["bytes"]),
    "large dictionary": lambda size: repeated(bytes(size // 2), 1),
}
CODECS = {
    "gzip": gzip.compress,
    "zip": zipped,
    "zstd": lambda data: pa.compress(data, "zstd", asbytes=True),
    "lz4": lambda data: pa.compress(data, "lz4", asbytes=True),
}


def assert_limited(folder, content_of_size):
    """A file that holds a quarter of the limit passes, and one that holds twice the limit is refused, whatever its name."""
    (path := folder / "train").write_bytes(content_of_size(10**6 // 4))
    check_files(folder, [path])
    path.write_bytes(content_of_size(2 * 10**6))
    with pytest.raises(ConfigurationError, match="must unpack to at most"):
        check_files(folder, [path])


@pytest.mark.usefixtures("low_limit")
@pytest.mark.parametrize("column", COLUMNS)
@pytest.mark.parametrize("kind", TABLES)
def test_a_table_has_the_limit(tmp_path, kind, column):
    assert_limited(tmp_path, lambda size: written(kind, COLUMNS[column](size)))


@pytest.mark.usefixtures("low_limit")
def test_values_that_share_their_bytes_have_the_limit(tmp_path):
    by_prefix = {"use_dictionary": False, "column_encoding": "DELTA_BYTE_ARRAY"}
    assert_limited(tmp_path, lambda size: written("parquet", [bytes(10**4)] * (size // 10**4), **by_prefix))
    _, view, entry = pa.array([bytes(10**4)], pa.binary_view()).buffers()

    def views(count):
        return pa.Array.from_buffers(pa.binary_view(), count, [None, pa.py_buffer(view.to_pybytes() * count), entry])

    assert_limited(tmp_path, lambda size: written("stream-lz4", views(size // 10**4)))


@pytest.mark.usefixtures("low_limit")
@pytest.mark.parametrize("kind", TABLES[1:])
def test_a_compressed_arrow_table_is_refused_undecoded(tmp_path, monkeypatch, kind):
    (tmp_path / "train.arrow").write_bytes(written(kind, [bytes(2 * 10**6)]))
    for reader in ("open_stream", "open_file"):
        monkeypatch.delattr(pa.ipc, reader)
    with pytest.raises(ConfigurationError, match="must unpack to at most"):
        load_hub("owner/set", str(tmp_path))


@pytest.mark.usefixtures("low_limit")
@pytest.mark.parametrize("codec", CODECS)
def test_a_compressed_file_has_the_limit_also_for_what_is_packed_inside_it(tmp_path, codec):
    compress = CODECS[codec]
    assert_limited(tmp_path, lambda size: compress(bytes(size)))
    for inner in CODECS.values():
        assert_limited(tmp_path, lambda size, inner=inner: compress(inner(bytes(size))))
    for kind in TABLES:
        assert_limited(tmp_path, lambda size, kind=kind: compress(written(kind, [bytes(size)])))


@pytest.mark.parametrize("kind", TABLES)
def test_a_damaged_table_is_left_to_its_reader(tmp_path, kind):
    whole = written(kind, ["one", "two"])
    for length in range(0, len(whole), 16):
        (path := tmp_path / "train").write_bytes(whole[:length])
        assert check_files(tmp_path, [path]) is None
