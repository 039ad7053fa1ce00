"""Starting a Ray that listens on loopback only, and contacts no other host.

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
from typing import Any
from unittest.mock import patch

__all__ = ["local_ray_environment", "start_local_ray", "with_ray_token", "with_variables"]

_VARIABLES = {
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # despite the name, it means loopback on every system
    "RAY_USAGE_STATS_ENABLED": "0",
}
_RESOURCES = {"TPU": 0}  # Ray takes any /dev/accel* for a TPU, and then asks Google's metadata address for its type


def start_local_ray(ray: Any, **options: Any) -> None:
    """Call ``ray.init`` for a new Ray on this machine. Its workers keep the user's home, and a later join is not affected.

    What the workers print stays in Ray's log files.
    """
    with (
        with_variables(_VARIABLES),  # for the processes that Ray starts
        patch.object(ray._private.ray_constants, "ENABLE_RAY_CLUSTER", False),  # this one has read the variable on import
        patch.object(ray._private.node.Node, "start_api_server"),  # without a dashboard, it serves only the usage statistics
        patch.object(ray._private.node.Node, "start_monitor"),  # the autoscaler, which has no machine to add
        patch.object(ray._private.node.Node, "start_log_monitor"),  # it only forwards the workers' output
    ):
        ray.init(address="local", include_dashboard=False, resources=dict(_RESOURCES), **options)


@contextlib.contextmanager
def with_ray_token(ray: Any, token: str) -> Iterator[None]:
    """Make a Ray that starts within the context ask for a ``token``, unless the user has set ``RAY_AUTH_MODE``.

    Ray runs any code that it is sent, and every user of the machine can reach loopback.
    """
    if "RAY_AUTH_MODE" in os.environ:
        yield
        return
    try:
        with with_variables({"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": token}):
            _read_authentication(ray)
            yield
    finally:
        _read_authentication(ray)


def _read_authentication(ray: Any) -> None:
    """Let Ray read its variables again. It keeps the mode and the token for the rest of a process."""
    ray._raylet.AuthenticationTokenLoader.instance().reset_cache()
    ray._raylet.Config.initialize("")


def local_ray_environment(home: Path) -> dict[str, str]:
    """Return the variables for a process in which other code starts Ray, such as Flower's or Ray's ``cluster_utils``.

    The API server skips its look-up only if it finds a cluster's config in its home. So this writes one into ``home``, a
    scratch folder that replaces the user's. The user's cache folder and packages stay in use.
    """
    (home / "ray_bootstrap_config.yaml").write_text("{}", "utf-8")
    return _VARIABLES | {
        "RAY_OVERRIDE_RESOURCES": json.dumps(_RESOURCES),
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
