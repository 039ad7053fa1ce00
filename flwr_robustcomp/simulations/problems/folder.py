"""Image data sets from local files: IDX, a NumPy archive, or CIFAR-10's binary version."""

from __future__ import annotations

import io
import math
import re
import tarfile
import zipfile
import zlib
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from flwr_robustcomp._internal.user_files import check_unpacked, plain_name, read_bytes
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.simulations.problems.images import Images, images_from_arrays
from flwr_robustcomp.simulations.problems.limits import check_files

EXPECTED = (
    "MNIST's four IDX files (train-images-idx3-ubyte, ...), one .npz with x_train, y_train, x_test, y_test, "
    "or cifar-10-binary.tar.gz"
)
"""A description of the supported data files, for error messages."""

_KEYS = {"x_train": "train_images", "y_train": "train_labels", "x_test": "test_images", "y_test": "test_labels"}
"""The Keras name of each array in an .npz file, mapped to its MedMNIST name."""

_IDX_NAME = re.compile(r"(.*)(train|t10k|test)-(images|labels)[-.]idx\d-ubyte")
_IDX_TYPES = {0x08: "u1", 0x09: "i1", 0x0B: ">i2", 0x0C: ">i4", 0x0D: ">f4", 0x0E: ">f8"}

_CIFAR_ARCHIVE = "cifar-10-binary.tar"
_CIFAR_FOLDER = "cifar-10-batches-bin"
_CIFAR_BATCHES = (*(f"data_batch_{i}.bin" for i in range(1, 6)), "test_batch.bin")
_CIFAR_RECORD = np.dtype([("label", np.uint8), ("pixels", np.uint8, (3, 32, 32))])


def read_folder(folder: Path, *, prefer_cifar: bool = False) -> Images:
    """Read the images of a folder.

    Parameters
    ----------
    folder : Path
        A folder with MNIST's four IDX files, ``cifar-10-binary.tar.gz``, or an .npz with ``x_train``, ``y_train``, ``x_test``
        and ``y_test``; or the archive itself. See `images_from_arrays` for shapes.
    prefer_cifar : bool
        Whether to prefer CIFAR-10 if the folder has several formats; by default IDX files are preferred.

    Raises
    ------
    ConfigurationError
        If the folder holds no data set or several of one format, or a file is damaged.

    Notes
    -----
    Pickles, such as CIFAR-10's Python version, are never read, because unpickling runs code.
    """
    if not folder.exists():
        raise ConfigurationError(f"data_dir must be a folder with {EXPECTED}, got {str(folder)!r}, which is none")
    readers = (_read_cifar, _read_npz, _read_idx) if prefer_cifar else (_read_idx, _read_npz, _read_cifar)
    # torchvision keeps MNIST's files in "raw".
    places = (folder / _CIFAR_FOLDER, folder) if prefer_cifar else (folder, folder / "raw", folder / _CIFAR_FOLDER)
    for place in places:
        # Without hidden files: macOS leaves a "._NAME" beside each file.
        files = [path for path in (place, *sorted(place.glob("[!.]*"))) if path.is_file()]
        for read in readers:
            if images := read(files):
                return images
    listed = sorted(path.name for path in folder.glob("*"))[:8]
    raise ConfigurationError(f"data_dir must hold {EXPECTED}, got {str(folder)!r} with {listed}")


def image_files(folder: Path) -> list[Path]:
    """Return the files among which `read_folder` chooses."""
    files = []
    for place in (folder, folder / "raw", folder / _CIFAR_FOLDER):
        for path in sorted(place.glob("[!.]*")):
            name = plain_name(path).name
            if _IDX_NAME.fullmatch(name) or path.suffix.lower() == ".npz" or name in (_CIFAR_ARCHIVE, *_CIFAR_BATCHES):
                files.append(path)
    return files


def _read_idx(files: Sequence[Path]) -> Images | None:
    by_prefix: dict[str, dict[str, Path]] = defaultdict(dict)
    for path in files:
        if match := _IDX_NAME.fullmatch(plain_name(path).name):
            prefix, split, content = match.groups()
            by_prefix[prefix].setdefault(f"{split.replace('t10k', 'test')}_{content}", path)
    complete = sorted(prefix for prefix, paths in by_prefix.items() if len(paths) == len(_KEYS))
    if not complete:
        return None
    require(len(complete) == 1 or complete[0] == "", "data_dir", complete, "a folder with the IDX files of one data set")
    return _images(files[0].parent, [_idx_array(by_prefix[complete[0]][key]) for key in _KEYS.values()])


def _idx_array(path: Path) -> np.ndarray:
    """Read one IDX file: two zero bytes, type, number of axes, each axis as a big-endian int32, then the entries."""
    raw = read_bytes(path)
    axes = raw[3] if len(raw) >= 4 else 0
    start = 4 + 4 * axes
    if len(raw) < start or raw[:2] != bytes(2) or raw[2] not in _IDX_TYPES:
        raise ConfigurationError(f"{path} must be an IDX file, got a head of {raw[:4].hex()!r}")
    shape, dtype = tuple(np.frombuffer(raw, ">u4", axes, 4).tolist()), np.dtype(_IDX_TYPES[raw[2]])
    if len(raw) - start != math.prod(shape) * dtype.itemsize:
        held = (len(raw) - start) // dtype.itemsize
        raise ConfigurationError(f"{path} is truncated or damaged: it declares {shape} entries, and holds {held}")
    return np.frombuffer(raw, dtype, offset=start).reshape(shape)


def _read_npz(files: Sequence[Path]) -> Images | None:
    archives = [path for path in files if path.suffix.lower() == ".npz"]
    if not archives:
        return None
    require(len(archives) == 1, "data_dir", [path.name for path in archives], "a folder with one .npz, or that file")
    (path,) = archives
    check_files(path, archives)
    try:
        with path.open("rb") as file, np.lib.npyio.NpzFile(file, allow_pickle=False) as archive:
            names = {name.lower(): name for name in archive}
            arrays = [archive[name] for key, alias in _KEYS.items() if (name := names.get(key, names.get(alias)))]
            data_format = str(archive["data_format"]) if "data_format" in archive else None
    except (OSError, ValueError, MemoryError, EOFError, zipfile.BadZipFile, zlib.error) as error:
        if "allow_pickle" in str(error):
            raise ConfigurationError(f"{path} holds pickled objects: save text labels as y.astype(str)") from error
        raise ConfigurationError(f"{path} is truncated or unreadable: {error}") from error
    require(len(arrays) == len(_KEYS), str(path), list(names.values()), f"an archive of {', '.join(_KEYS)}")
    return _images(path, arrays, data_format)


def _read_cifar(files: Sequence[Path]) -> Images | None:
    by_name = {plain_name(path).name: path for path in files}
    if source := by_name.get(_CIFAR_ARCHIVE):
        batches = _untar(source)
    elif by_name.keys() & _CIFAR_BATCHES:
        source, batches = files[0].parent, {name: read_bytes(path) for name, path in by_name.items() if name in _CIFAR_BATCHES}
    else:
        return None
    for name in _CIFAR_BATCHES:
        if not batches.get(name) or len(batches[name]) % _CIFAR_RECORD.itemsize:
            raise ConfigurationError(f"{source / name} is missing or truncated")
    *parts, test = (np.frombuffer(batches[name], _CIFAR_RECORD) for name in _CIFAR_BATCHES)
    train = np.concatenate(parts)
    return _images(source, [train["pixels"], train["label"], test["pixels"], test["label"]])


def _untar(path: Path) -> dict[str, bytes]:
    try:
        with tarfile.TarFile(fileobj=io.BytesIO(read_bytes(path))) as archive:
            members = {Path(member.name).name: member for member in archive if member.isfile()}
            check_unpacked(path, path.stat().st_size, sum(member.size for member in members.values()))  # files may be sparse
            return {name: file.read() for name, member in members.items() if (file := archive.extractfile(member))}
    except tarfile.TarError as error:
        raise ConfigurationError(f"{path} is truncated or damaged: {error}") from error


def _images(source: Path, arrays: Sequence[np.ndarray], data_format: str | None = None) -> Images:
    x_train, y_train, x_test, y_test = arrays
    try:
        return images_from_arrays(x_train, y_train, x_test, y_test, data_format)
    except ConfigurationError as error:
        raise ConfigurationError(f"{source}: {error}") from error
