"""The `flwr run` that other commands suggest."""

from __future__ import annotations

from pathlib import Path

from flwr_robustcomp._internal.shell import shell_command

__all__ = ["flower_run"]

_VARIABLES = {
    "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",  # or Flower downloads PyTorch again, with CUDA
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # or Flower's Ray accepts connections from the network
}


def flower_run(app: Path | str, nodes: int, *options: str) -> str:
    """Return the command that simulates an app with the installed packages, on loopback only."""
    federation = ("--federation-config", f"num-supernodes={nodes}")
    return shell_command("flwr", "run", app, "--stream", *federation, *options, variables=_VARIABLES)
