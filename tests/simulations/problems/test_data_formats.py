"""Data as people save it and publishers ship it gives the same values, or an error that names the file."""

import bz2
import gzip
import io
import lzma
import shutil
import zipfile

import numpy as np
import pytest
import torch

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations.problems.classification import Classification
from flwr_robustcomp.simulations.problems.folder import read_folder
from flwr_robustcomp.simulations.problems.logistic_regression import load_table
from flwr_robustcomp.simulations.problems.sites import load_sites
from flwr_robustcomp.simulations.problems.sources import load_images
from tests.simulations.problems.image_files import random_images, write_idx


def zipped(data):
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as archive:
        archive.writestr("data", data)
    return buffer.getvalue()


COMPRESSIONS = {".gz": gzip.compress, ".bz2": bz2.compress, ".xz": lzma.compress, ".zip": zipped}
GREY, COLOUR = random_images((1, 6, 6)), random_images((3, 6, 8))


def saved(folder, arrays, x=np.asarray, y=np.asarray, **changes):
    np.savez(folder / "d.npz", **{key: (x if key[0] == "x" else y)(array) for key, array in arrays.items()} | changes)
    return read_folder(folder)


def assert_holds(images, arrays):
    assert images.classes == 10
    for name, split in (("train", images.train), ("test", images.test)):
        torch.testing.assert_close(images.scaled(split.pixels), torch.tensor(arrays[f"x_{name}"]) / 255)
        assert split.labels.tolist() == arrays[f"y_{name}"].tolist()


def channels_last(x):
    return x.transpose(0, 2, 3, 1)


@pytest.mark.parametrize("scale", [np.uint8(1), 1 / 255, 1.0, np.int64(1), np.uint16(257)], ids=repr)
def test_pixels_in_every_layout_and_type(tmp_path, scale):
    for arrays in (GREY, COLOUR, random_images((13, 6, 6))):
        assert_holds(saved(tmp_path, arrays, lambda x: x * scale), arrays)
        assert_holds(saved(tmp_path, arrays, lambda x: channels_last(x) * scale), arrays)
    assert_holds(saved(tmp_path, GREY, lambda x: x.reshape(-1, 36) * scale), GREY)


def test_standardised_pixels_stay(tmp_path):
    images = saved(tmp_path, GREY, lambda x: x / 64 - 2)
    assert np.array_equal(images.scaled(images.test.pixels), GREY["x_test"] / 64 - 2)


LABELS = {
    "from one": lambda y: y + 1,
    "negative": lambda y: y - 1,
    "sparse ids": lambda y: 10**9 + 7 * y,
    "float column": lambda y: y[:, None] * 1.0,
    "one-hot": lambda y: np.eye(10)[y],
    "numerals": lambda y: (y + 5).astype(str),
    "words": lambda y: np.array(list("abcdefghié"))[y],
    "bytes": lambda y: np.array([letter.encode() for letter in "abcdefghié"])[y],
}


@pytest.mark.parametrize("kind", LABELS)
def test_labels_are_numbered_alike_in_both_splits(tmp_path, kind):
    arrays = GREY | {"y_test": GREY["y_test"].clip(3, 7)}
    assert_holds(saved(tmp_path, arrays, y=LABELS[kind]), arrays)


@pytest.mark.parametrize("shape", [(3, 8, 3), (6, 6, 6), (5, 6, 7)])
def test_an_ambiguous_shape_must_be_declared(tmp_path, shape):
    arrays = random_images(shape)
    with pytest.raises(ConfigurationError, match=r"ambiguous.*data_format"):
        saved(tmp_path, arrays)
    assert_holds(saved(tmp_path, arrays, data_format="channels_first"), arrays)
    assert_holds(saved(tmp_path, arrays, channels_last, data_format="channels_last"), arrays)


def test_rows_of_unknown_shape_are_not_convolved(tmp_path):
    assert saved(tmp_path, random_images((48,))).shape == (1, 1, 48)
    with pytest.raises(ConfigurationError, match="ambiguous"):
        Classification(2, 0, data="folder", data_dir=str(tmp_path), model="resnet", partition="log-normal")


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"x_test": np.insert(np.zeros((19, 6, 6)), 4, np.nan, axis=0)}, r"nan in x_test\[4\]"),
        ({"x_test": GREY["x_test"] / 255}, "uint8.*float64"),
        ({"y_test": np.full(20, np.nan)}, r"nan in y_test\[0\]"),
        ({"y_test": GREY["y_test"] / 2}, r"0.5 in y_test\[1\]"),
        ({"y_test": GREY["y_test"] + 1}, r"10 in y_test\[9\]"),
        ({"y_test": np.full(20, "cat")}, "'cat'"),
        ({"y_test": np.ones((20, 10))}, "one-hot"),
        ({"y_test": GREY["y_test"][1:]}, "20 examples"),
        ({"y_test": np.full(20, "cat", dtype=object)}, "astype"),
    ],
)
def test_bad_arrays_are_named(tmp_path, changes, cause):
    with pytest.raises(ConfigurationError, match=rf"d\.npz.*{cause}"):
        saved(tmp_path, GREY, **changes)


def test_archives_by_their_own_path(tmp_path):
    keys = ("train_images", "train_labels", "X_test", "Y_test")
    np.savez(tmp_path / "whole.npz", **dict(zip(keys, GREY.values(), strict=True)))
    np.savez(tmp_path / "unnamed.npz", *GREY.values())
    (tmp_path / "cut.npz").write_bytes((tmp_path / "whole.npz").read_bytes()[:-99])
    assert_holds(read_folder(tmp_path / "whole.npz"), GREY)
    for name, cause in (("cut.npz", "truncated"), ("unnamed.npz", "x_train.*arr_0"), ("", "one .npz")):
        with pytest.raises(ConfigurationError, match=f"{name}.*{cause}"):
            read_folder(tmp_path / name)


@pytest.mark.parametrize(
    "rename",
    [lambda name: name.replace("-idx", ".idx"), lambda name: f"emnist-{name.replace('t10k', 'test')}.gz", "raw/{}".format],
)
def test_idx_files_under_their_published_names(tmp_path, rename):
    write_idx(tmp_path)
    (tmp_path / "raw").mkdir()
    for path in list(tmp_path.glob("*ubyte")):
        path.rename(tmp_path / rename(path.name))
    assert_holds(read_folder(tmp_path), GREY)


def test_cifar_packed_unpacked_and_beside_mnist(tmp_path):
    arrays, folder = random_images((3, 32, 32)), tmp_path / "cifar-10-batches-bin"
    train, test = (np.c_[arrays[f"y_{name}"], arrays[f"x_{name}"].reshape(-1, 3072)].astype("u1") for name in ("train", "test"))
    folder.mkdir()
    test.tofile(folder / "test_batch.bin")
    for number, batch in enumerate(np.split(train, 5), 1):
        batch.tofile(folder / f"data_batch_{number}.bin")
    assert_holds(read_folder(tmp_path), arrays)
    write_idx(tmp_path)
    assert_holds(load_images("cifar10", str(tmp_path)), arrays)
    assert_holds(load_images("mnist", str(tmp_path)), GREY)
    archive = shutil.make_archive(str(tmp_path / "cifar-10-binary"), "gztar", tmp_path, folder.name)
    assert_holds(load_images("cifar10", archive), arrays)
    (folder / "test_batch.bin").write_bytes(test.tobytes()[:-1])
    with pytest.raises(ConfigurationError, match=r"test_batch\.bin.*truncated"):
        read_folder(folder)


LIBSVM = "# two rows\n-1 1:2 2:1\n+1 1:4\n"


@pytest.mark.parametrize("suffix", COMPRESSIONS)
def test_compressed_libsvm_files(tmp_path, monkeypatch, suffix):
    for variable in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(variable, str(tmp_path.parent))
    data = COMPRESSIONS[suffix](LIBSVM.encode("utf-16"))
    (tmp_path / f"a{suffix}").write_bytes(data)
    (tmp_path / f"cut{suffix}").write_bytes(data[:-9])
    features, labels = load_table("a", f"~/{tmp_path.name}")
    assert (features.tolist(), labels.tolist()) == ([[-1, 1, 1], [1, -1, 1]], [0, 1])
    with pytest.raises(ConfigurationError, match=f"cut{suffix} is truncated"):
        load_table(f"cut{suffix}", str(tmp_path))


BAD_ROWS = {
    "NaN": ("1 1:nan", "line 4"),
    "infinite label": ("inf 1:1", "line 4"),
    "large index": ("1 1000000000:1", "100,000,000 features"),
    "overflowing index": ("1 10000000000:1", "100,000,000 features"),
    "too large when dense": ("1 90000000:1\n" * 200, "10,000,000,000 values"),
}


@pytest.mark.parametrize("kind", BAD_ROWS)
def test_bad_libsvm_rows_are_named(tmp_path, kind):
    rows, cause = BAD_ROWS[kind]
    (tmp_path / "a.svm").write_text(LIBSVM + rows)
    with pytest.raises(ConfigurationError, match=rf"a\.svm.*{cause}"):
        load_table("a.svm", str(tmp_path))


def test_compressed_sites_count_once_and_a_truncated_one_is_named(tmp_path):
    rows = b"y,a,b" + b"\n0,1,2\n1,3,4" * 5
    (tmp_path / "north.csv").write_bytes(rows)
    for name in ("north", "south"):
        (tmp_path / f"{name}.csv.gz").write_bytes(gzip.compress(rows))
    sites = load_sites(str(tmp_path), 0, label="y")
    assert (sites.names, list(map(len, sites.shares))) == (["north", "south"], [8, 8])
    (tmp_path / "west.csv").write_bytes(rows[:-2])
    with pytest.raises(ConfigurationError, match=r"west\.csv, line 11.*truncated"):
        load_sites(str(tmp_path), 0, label="y")


def test_composed_and_decomposed_accents_are_one_class(tmp_path):
    (tmp_path / "a.csv").write_text("y,a\n" + "b\u00e9nin,1\nbe\u0301nin,2\nmalin,3\n" * 5, encoding="utf-8")
    assert load_sites(str(tmp_path), 0, label="y").examples.classes == 2
