"""Image sources: scikit-learn, a folder, or flwr-datasets."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch

from flwr_robustcomp._internal.files import files_below
from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.errors import ConfigurationError, require, require_one_of
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.simulations.problems.folder import EXPECTED, image_files, read_folder
from flwr_robustcomp.simulations.problems.hub import is_hub_name, load_hub
from flwr_robustcomp.simulations.problems.images import Images, Split
from flwr_robustcomp.simulations.problems.logistic_regression import libsvm_file
from flwr_robustcomp.simulations.problems.sites import site_files

_TEST_SHARE = 0.2


def load_images(data: str, data_dir: str | None = None) -> Images:
    """Load the image data set named ``data`` ("digits", "mnist", "cifar10" or "folder"), with a cache per process.

    It is read from ``data_dir`` if that is given. Otherwise "mnist" and "cifar10" are downloaded, and "folder" is an error. If
    the data are unavailable, the `ConfigurationError` lists the ways to get them.
    """
    require_one_of(sorted(SOURCES), "problem.data", data)
    require(data_dir is None or data != "digits", "problem.data_dir", data_dir, "absent for digits, which need no files")
    return _load(data, None if data_dir is None else str(user_path(data_dir).resolve()))


def data_files(folder: Path, data: str) -> list[Path]:
    """Return the files in a ``data_dir`` from which the built-in problems read the data set named ``data``."""
    if data == "csv":
        return site_files(folder)
    table = libsvm_file(folder / user_path(data))
    tables = [table] if data and table.is_file() else []
    if is_hub_name(data) and not tables:
        return sorted(files_below(folder))
    return tables if tables and data not in SOURCES else tables + image_files(folder)


@functools.lru_cache(maxsize=2)
def _load(data: str, data_dir: str | None) -> Images:
    return SOURCES[data]() if data_dir is None else read_folder(Path(data_dir), prefer_cifar=data == "cifar10")


def _digits() -> Images:
    """Return scikit-learn's 1797 digits of 8 x 8 pixels, a fifth of them held out; the split is the same for every seed."""
    from sklearn.datasets import load_digits  # noqa: PLC0415 (optional, and slow to import)

    data = load_digits()
    pixels = torch.from_numpy(data.images.astype(np.uint8))[:, None]  # (1797, 1, 8, 8)
    everything = Split(pixels, torch.from_numpy(data.target).long())
    order = torch.from_numpy(generator(0, "digits held out").permutation(len(everything)))
    held_out = round(_TEST_SHARE * len(everything))
    return Images(everything.take(order[held_out:]), everything.take(order[:held_out]), white=16.0)


def _download(name: str, repository: str) -> Images:
    """Download a data set that has a short name, and that `read_folder` can also read."""
    try:
        return load_hub(repository).examples
    except ConfigurationError as error:
        files = f"--data-dir DIR (problem.data_dir) with {EXPECTED}"
        raise ConfigurationError(f"problem.data {name!r} needs either {files}, or a download ({error})") from error


def _no_folder() -> Images:
    raise ConfigurationError(f"problem.data_dir must be a folder with {EXPECTED}, got None")


SOURCES: dict[str, Callable[[], Images]] = {
    "cifar10": functools.partial(_download, "cifar10", "uoft-cs/cifar10"),
    "digits": _digits,
    "folder": _no_folder,
    "mnist": functools.partial(_download, "mnist", "ylecun/mnist"),
}
"""The loader for each data set name, used when no ``data_dir`` is given."""
