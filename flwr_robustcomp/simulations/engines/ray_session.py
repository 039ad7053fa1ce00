"""Starting or joining a Ray cluster, and shutting it down afterwards."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import socket
from collections.abc import Iterator
from typing import Any

from flwr_robustcomp._internal.local_ray import with_variables
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.randomness import secret_token
from flwr_robustcomp.wire.flower.local_ray import start_local_ray, with_ray_token

_CONNECT_SECONDS = 3.0
_HIDE_GPUS = "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO"
"""Whether Ray hides the GPUs from a worker that reserves none. Ray 2.55 warns at its start unless this variable is set."""


@contextlib.contextmanager
def ray_session(address: str | None = None, *, num_cpus: int | None = None) -> Iterator[Any]:
    """Connect to Ray and yield the ``ray`` module. On exit, shut down only a session that this call opened.

    Parameters
    ----------
    address : str, optional
        ``"HOST:PORT"`` or ``"ray://HOST:PORT"`` of an existing cluster, or ``"auto"``. By default Ray is started on this
        machine's loopback interface and with a token, unless the caller has initialised it already.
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
    is_local = address is None or _means_new_ray(address)
    with with_ray_token(ray, secret_token()) if is_local else contextlib.nullcontext():
        _connect(ray, address, is_local=is_local, num_cpus=num_cpus)
        try:
            yield ray
        finally:
            ray.shutdown()


def _connect(ray: Any, address: str | None, *, is_local: bool, num_cpus: int | None) -> None:
    quiet: dict[str, Any] = {"log_to_driver": False, "logging_level": logging.ERROR}
    try:
        with with_variables({_HIDE_GPUS: os.environ.get(_HIDE_GPUS, "0")}):
            if address is None or is_local:
                start_local_ray(ray, num_cpus=num_cpus, **quiet)
            else:
                _must_answer(address)
                ray.init(address=address, **quiet)
    except (ConnectionError, TimeoutError, RuntimeError, ValueError) as error:
        if isinstance(error, ConfigurationError):
            raise
        first = str(error).strip().splitlines()[0] if str(error).strip() else type(error).__name__
        raise ConfigurationError(f"ray_address must name a running Ray cluster, got {address!r}: {first}") from error


def is_cluster(ray: Any, address: str | None) -> bool:
    """Whether the session's workers may be on other machines than the driver."""
    return address is not None or len(ray.nodes()) > 1 or ray.util.client.ray.is_connected()


def gpu_share(ray: Any, workers: int) -> float:
    """Return the fraction of a GPU that each of ``workers`` actors should request: at most 1, and 0 if no GPU is free.

    A fraction cannot span two GPUs. So the result is one over the number of actors on the fullest GPU, rounded down to Ray's
    four decimals.
    """
    gpus = int(ray.available_resources().get("GPU", 0))
    return math.floor(1e4 / math.ceil(workers / gpus)) / 1e4 if gpus else 0.0


def gpu_options(ray: Any, share: float) -> dict[str, Any]:
    """Return the options of an actor or task that reserves this share of a GPU, and sees no other.

    By default, a worker that reserves none sees them all, and would train on a GPU that another job has reserved.
    """
    if share or not ray.cluster_resources().get("GPU"):
        return {"num_gpus": share}
    return {"num_gpus": 0, "runtime_env": {"env_vars": {_HIDE_GPUS: "1"}}}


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
