"""The installed code on which a result depends: this package's source, and the libraries that a run imports."""

from __future__ import annotations

import functools
import hashlib
import importlib.metadata
import sys
from collections.abc import Collection
from pathlib import Path

from flwr_robustcomp._internal.version import __version__
from flwr_robustcomp.simulations.records.digests import PACKAGE
from flwr_robustcomp.simulations.records.provenance import version_of

__all__ = ["package_digests"]

_ROOT = Path(__file__).parents[2]

_ONLY_SHOWING = ("cli/", "simulations/comparison/", "simulations/report/")
"""The parts of this package that present results, and cannot change one."""

_LIBRARIES = ("flwr", "flwr-datasets", "numpy", "scikit-learn", "torch")
"""The distributions with which the built-in problems and rules compute."""

_distributions = functools.cache(importlib.metadata.packages_distributions)
_version_of = functools.cache(version_of)


def package_digests(imported: Collection[str]) -> dict[str, str]:
    """Return the versions of this package and its libraries, and of the ``imported`` top-level packages that are installed."""
    libraries = set(_LIBRARIES)
    for package in set(imported) - {"flwr_robustcomp", *_LIBRARIES, *sys.stdlib_module_names}:
        libraries.update(_distributions().get(package, ()))
    versions = {f"the package {name}": str(_version_of(name)) for name in sorted(libraries)}
    return {PACKAGE: f"{__version__}:{_source_digest(_ROOT)}", **versions}


@functools.cache
def _source_digest(root: Path) -> str:
    """Return a digest of the source, since a checkout changes its rules without changing its version."""
    digest = hashlib.sha256()
    for name in sorted(file.relative_to(root).as_posix() for file in root.rglob("*.py")):
        if not name.startswith(_ONLY_SHOWING):
            digest.update(name.encode() + (root / name).read_bytes().replace(b"\r\n", b"\n"))
    return digest.hexdigest()[:16]
