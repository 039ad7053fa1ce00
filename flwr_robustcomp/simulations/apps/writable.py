"""The folders in which a simulated app may write: its temporary copy, devices, and the caches of common libraries."""

from __future__ import annotations

import multiprocessing.util
import os
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest.mock import patch

from flwr_robustcomp.simulations.apps.landlock import has_landlock

__all__ = ["writable_folders"]

_SYSTEM = (os.devnull, "/dev", "/proc", "~/Library/Caches")  # CUDA names its threads in /proc

_CACHES = {
    "HF_HOME": "{cache}/huggingface",
    "TORCH_HOME": "{cache}/torch",
    "KERAS_HOME": "~/.keras",
    "TFDS_DATA_DIR": "~/tensorflow_datasets",
    "SCIKIT_LEARN_DATA": "~/scikit_learn_data",
    "MPLCONFIGDIR": "{cache}/matplotlib",
    "TRITON_CACHE_DIR": "~/.triton/cache",
    "CUDA_CACHE_PATH": "~/.nv/ComputeCache",
}
"""The variable that names each library's cache, and the folder to use without it."""

_CACHES_IF_SET = ("HF_HUB_CACHE", "HF_DATASETS_CACHE", "HF_XET_CACHE", "TORCHINDUCTOR_CACHE_DIR")


@contextmanager
def writable_folders(temporary: Path, copy: Path) -> Iterator[list[Path]]:
    """Yield the resolved folders for one run of an app's ``copy``. Temporary files and Flower's home move to ``temporary``."""
    sockets = multiprocessing.util.get_temp_dir()  # made before the move, since a socket's path must be short
    scratch = temporary / "tmp"
    scratch.mkdir(exist_ok=True)
    caches = _caches()
    variables = caches | {"FLWR_HOME": tempfile.mkdtemp(dir=scratch)}
    if has_landlock():  # elsewhere nothing stops native code, and the path may be too long for its sockets
        variables["TMPDIR"] = str(scratch)
    named = [os.environ[name] for name in (*_CACHES, *_CACHES_IF_SET) if os.environ.get(name)]
    for folder in (caches["XDG_CACHE_HOME"], *named):
        with suppress(OSError):  # Landlock can allow only a folder that exists
            os.makedirs(os.path.expanduser(folder), exist_ok=True)
    folders: list[str | Path] = [temporary, copy, sockets, *_SYSTEM, *caches.values(), *named]
    with _environment(variables), patch.object(tempfile, "tempdir", str(scratch)):
        yield [Path(os.path.realpath(os.path.expanduser(folder))) for folder in folders]


def _caches() -> dict[str, str]:
    """Return each cache by its variable. One that does not exist yet goes into the user's general cache."""
    general = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    caches = {"XDG_CACHE_HOME": general}
    for variable, default in _CACHES.items():
        usual = Path(os.path.expanduser(default.format(cache=general)))
        folder = usual if usual.is_relative_to(general) or usual.is_dir() else Path(general, "flwr-robustcomp", variable)
        caches[variable] = os.environ.get(variable) or str(folder)
    return caches


@contextmanager
def _environment(variables: Mapping[str, str]) -> Iterator[None]:
    """Set variables. On exit, undo that and whatever else was set, which may name a temporary folder."""
    before = dict(os.environ)
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in os.environ.keys() - before.keys():
            del os.environ[name]
        os.environ.update(before.items() - os.environ.items())
