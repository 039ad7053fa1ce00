"""Images from files: every damage is one line."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations.problems.folder import read_folder
from flwr_robustcomp.simulations.problems.images import Images, Split
from tests.simulations.problems.image_files import random_images, write_idx


@pytest.mark.parametrize("zipped", [False, True])
def test_idx_files_are_read_as_written(zipped: bool, tmp_path: Path) -> None:
    arrays = write_idx(tmp_path, zipped=zipped)
    images = read_folder(tmp_path)
    assert np.array_equal(images.train.pixels.numpy(), arrays["x_train"][:, None])
    assert np.array_equal(images.test.labels.numpy(), arrays["y_test"])
    assert (images.shape, images.classes) == ((1, 6, 6), 10)


def test_an_archive_is_read_channels_first(colour: Path) -> None:
    images = read_folder(colour)
    assert images.shape == (3, 32, 32)
    assert np.array_equal(images.train.pixels.numpy(), random_images((32, 32, 3))["x_train"].transpose(0, 3, 1, 2))
    assert float(images.scaled(images.train.pixels).max()) == 1.0


@pytest.mark.parametrize(
    ("damage", "word"),
    [
        (lambda raw: raw[:-1], "declares"),
        (lambda raw: raw + b"x", "declares"),
        (lambda raw: b"\x00\x00\x0d" + raw[3:], "declares"),
        (lambda raw: b"\x00\x00\x0a" + raw[3:], "an IDX file"),
        (lambda raw: raw[:6], "an IDX file"),
        (lambda raw: b"", "an IDX file"),
    ],
)
def test_a_damaged_idx_file_is_one_line(damage: Any, word: str, tmp_path: Path) -> None:
    write_idx(tmp_path)
    path = tmp_path / "train-images-idx3-ubyte"
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(ConfigurationError, match=word) as caught:
        read_folder(tmp_path)
    assert path.name in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(("code", "dtype", "white"), [(0x0B, ">i2", 4095), (0x0C, ">i4", 65535), (0x0D, ">f4", 1)])
def test_deeper_pixels_read_like_bytes(code: int, dtype: str, white: int, tmp_path: Path) -> None:
    arrays = write_idx(tmp_path)
    expected = read_folder(tmp_path)
    deep = {key: (arrays[key] * (white / 255)).astype(dtype) for key in ("x_train", "x_test")}
    for prefix, key in (("train", "x_train"), ("t10k", "x_test")):
        path = tmp_path / f"{prefix}-images-idx3-ubyte"
        path.write_bytes(bytes([0, 0, code]) + path.read_bytes()[3:16] + deep[key].tobytes())
    np.savez(tmp_path / "deep.npz", **arrays | deep)
    for images in map(read_folder, (tmp_path, tmp_path / "deep.npz")):
        assert np.allclose(images.scaled(images.test.pixels), expected.scaled(expected.test.pixels), rtol=0, atol=1e-3)


def test_mnist_without_folder_or_network_says_both_ways(monkeypatch: pytest.MonkeyPatch) -> None:
    from flwr_robustcomp.simulations.problems import sources

    def offline(*args: Any, **kwargs: Any) -> None:
        raise OSError("no network\nat all")

    monkeypatch.setattr("datasets.load_dataset", offline)
    sources._load.cache_clear()
    with pytest.raises(ConfigurationError) as caught:
        sources.load_images("mnist")
    line = str(caught.value)
    assert all(word in line for word in ("--data-dir", "IDX", ".npz", "no network at all"))
    assert "\n" not in line


def test_images_need_one_label_each():
    split = Split(torch.zeros(3, 1, 2, 2), torch.zeros(2, dtype=torch.int64))
    with pytest.raises(ConfigurationError, match="and 2 labels"):
        Images(split, split)
