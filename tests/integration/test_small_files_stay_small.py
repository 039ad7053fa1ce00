"""A small file is refused before it fills the memory, whatever its kind."""

import bz2
import gzip
import io
import lzma
import tarfile
import zipfile

import numpy as np
import pytest
import torch

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp._internal import user_files
from flwr_robustcomp._internal.tables import read_table
from flwr_robustcomp._internal.user_files import MAX_NESTING, parse_toml, read_bytes
from flwr_robustcomp.roster import load_roster
from flwr_robustcomp.simulations.problems.folder import read_folder
from flwr_robustcomp.simulations.problems.hub import load_hub
from flwr_robustcomp.simulations.problems.sites import load_sites
from flwr_robustcomp.simulations.problems.weights import load_saved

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


@pytest.mark.usefixtures("low_limit")
@pytest.mark.parametrize(
    "column",
    [[{"bytes": bytes(2 * 10**6)}], [{"bytes": bytes(10**4)}] * 200, [["x" * 10**4]] * 200, [[0] * 1000] * 300],
    ids=["compressed", "repeated", "repeated in a list", "run of numbers"],
)
def test_a_parquet_file_has_the_limit(tmp_path, column):
    pyarrow, parquet = map(pytest.importorskip, ("pyarrow", "pyarrow.parquet"))
    parquet.write_table(pyarrow.table({"image": column}), tmp_path / "train.parquet", compression="zstd")
    with pytest.raises(ConfigurationError, match="must unpack to at most"):
        load_hub("owner/set", str(tmp_path))
