"""The installed version of Flower, and the versions that this package was tested with."""

from __future__ import annotations

import functools
from importlib.metadata import PackageNotFoundError, version

TESTED = ("1.32.0", "1.47.0")
"""The versions on which the tests have passed, oldest first. docs/reference/installation.md says which tests."""


@functools.cache
def flower_version() -> str:
    """Return the version of the Flower that is installed, a nightly build included."""
    for name in ("flwr-nightly", "flwr"):
        try:
            return version(name)
        except PackageNotFoundError:
            continue
    return "unknown"


def is_newer_than_tested(installed: str) -> bool:
    """Whether a version of Flower came after all tested ones. A release comes after its nightly builds."""
    from packaging.version import Version  # noqa: PLC0415 - clients never compare versions

    return installed != "unknown" and Version(installed) > Version(TESTED[-1])
