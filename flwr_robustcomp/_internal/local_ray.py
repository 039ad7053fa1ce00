"""The environment in which Ray listens on loopback only, and contacts no other host. It imports neither Ray nor Flower.

Left alone, Ray on Linux finds its outward address by a route to 8.8.8.8, and listens on every interface without a token. Its
API server asks the clouds' metadata addresses even with usage statistics off, and so does its detection of TPUs.
"""

from __future__ import annotations

import contextlib
import json
import os
import site
from collections.abc import Iterator, Mapping
from pathlib import Path

RAY_VARIABLES = {
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # despite the name, it means loopback on every system
    "RAY_USAGE_STATS_ENABLED": "0",
}
RAY_RESOURCES = {"TPU": 0}  # Ray takes any /dev/accel* for a TPU, and then asks Google's metadata address for its type


def local_ray_environment(home: Path) -> dict[str, str]:
    """Return the variables for a process in which other code starts Ray, such as Flower's or Ray's ``cluster_utils``.

    The API server skips its look-up only if it finds a cluster's config in its home. So this writes one into ``home``, a
    scratch folder that replaces the user's. The user's cache folder and packages stay in use.
    """
    (home / "ray_bootstrap_config.yaml").write_text("{}", "utf-8")
    return RAY_VARIABLES | {
        "RAY_OVERRIDE_RESOURCES": json.dumps(RAY_RESOURCES),
        "RAY_USAGE_STATS_REPORT_URL": "none",  # unless ray.init starts it, Ray reports even that its statistics are off
        "HOME": str(home),
        "USERPROFILE": str(home),
        "XDG_CACHE_HOME": os.environ.get("XDG_CACHE_HOME", str(Path.home() / ".cache")),
        "PYTHONUSERBASE": site.getuserbase(),
    }


@contextlib.contextmanager
def with_variables(variables: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables within the context. ``patch.dict`` would empty the environment while Ray's threads read it."""
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables.keys() - before.keys():
            os.environ.pop(name, None)
        os.environ.update(before)
