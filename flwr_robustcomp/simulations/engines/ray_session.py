"""Starting or joining a Ray cluster, and shutting it down afterwards."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import socket
from collections.abc import Iterator
from typing import Any

from flwr_robustcomp._internal.local_ray import start_local_ray, with_variables
from flwr_robustcomp.errors import ConfigurationError

__all__ = ["gpu_share", "is_cluster", "ray_session"]

_CONNECT_SECONDS = 3.0
_HIDE_GPUS = "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO"
"""Ray warns that its default will change, unless this variable is set."""


@contextlib.contextmanager
def ray_session(address: str | None = None, *, num_cpus: int | None = None) -> Iterator[Any]:
    """Connect to Ray and yield the ``ray`` module. On exit, shut down only a session that this call opened.

    Parameters
    ----------
    address : str, optional
        ``"HOST:PORT"`` or ``"ray://HOST:PORT"`` of an existing cluster, or ``"auto"``. By default Ray is started on this
        machine's loopback interface, unless the caller has initialised it already.
    num_cpus : int, optional
        The number of cores for a locally started Ray; by default all.

    Raises
    ------
    ConfigurationError
        If Ray is not installed, or nothing answers at the address.
    """
    try:
        import ray  # noqa: PLC0415 (an extra, and seconds to import)
    except ImportError as error:
        raise ConfigurationError('Ray is not installed: pip install "flwr[simulation]"') from error
    if ray.is_initialized():
        yield ray
        return
    quiet: dict[str, Any] = {"log_to_driver": False, "logging_level": logging.ERROR}
    try:
        with with_variables({_HIDE_GPUS: os.environ.get(_HIDE_GPUS, "0")}):
            if address is None or _means_new_ray(address):
                start_local_ray(ray, num_cpus=num_cpus, **quiet)
            else:
                _must_answer(address)
                ray.init(address=address, **quiet)
    except (ConnectionError, TimeoutError, RuntimeError, ValueError) as error:
        if isinstance(error, ConfigurationError):
            raise
        first = str(error).strip().splitlines()[0] if str(error).strip() else type(error).__name__
        raise ConfigurationError(f"ray_address must name a running Ray cluster, got {address!r}: {first}") from error
    try:
        yield ray
    finally:
        ray.shutdown()


def is_cluster(ray: Any, address: str | None) -> bool:
    """Whether the session's workers may be on other machines than the driver."""
    return address is not None or len(ray.nodes()) > 1 or ray.util.client.ray.is_connected()


def gpu_share(ray: Any, workers: int) -> float:
    """Return the fraction of a GPU that each of ``workers`` actors should request: at most 1, and 0 if no GPU is free.

    Ray hides GPUs from actors that request none, and a fraction cannot span two GPUs. So the result is one over the number of
    actors on the fullest GPU, rounded down to Ray's four decimals.
    """
    gpus = int(ray.available_resources().get("GPU", 0))
    return math.floor(1e4 / math.ceil(workers / gpus)) / 1e4 if gpus else 0.0


def _means_new_ray(address: str) -> bool:
    """Whether Ray would start an instance for this address, instead of joining one."""
    return address == "local" or (address == "auto" and os.environ.get("RAY_ADDRESS") == "local")


def _must_answer(address: str) -> None:
    """Raise `ConfigurationError` within seconds if the Ray address is unreachable; Ray itself would retry for a minute."""
    if address == "auto":
        return
    host, _, port = address.removeprefix("ray://").rpartition(":")
    if not host or not port.isdigit():
        raise ConfigurationError(f'ray_address must be "HOST:PORT", "ray://HOST:PORT" or "auto", got {address!r}')
    try:
        socket.create_connection((host, int(port)), timeout=_CONNECT_SECONDS).close()
    except (OSError, OverflowError) as error:
        raise ConfigurationError(f"ray_address must name a running Ray cluster, got {address!r}: {error}") from error
