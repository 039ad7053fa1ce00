"""The patches by which a Ray that we start listens on loopback only, asks for a token, and contacts no other host."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from flwr_robustcomp._internal.local_ray import RAY_RESOURCES, RAY_VARIABLES, with_variables


def start_local_ray(ray: Any, **options: Any) -> None:
    """Call ``ray.init`` for a new Ray on this machine. Its workers keep the user's home, and a later join is not affected."""
    with (
        with_variables(RAY_VARIABLES),  # for the processes that Ray starts
        # Ports: this process has read the variable on import, and would listen on every interface.
        patch.object(ray._private.ray_constants, "ENABLE_RAY_CLUSTER", False),
        # Privacy: the API server asks the clouds' metadata addresses. Without a dashboard, it has no other job.
        patch.object(ray._private.node.Node, "start_api_server"),
        # Ports: the autoscaler, which has no machine to add, serves its metrics without the token.
        patch.object(ray._private.node.Node, "start_monitor"),
    ):
        ray.init(address="local", include_dashboard=False, resources=dict(RAY_RESOURCES), **options)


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
