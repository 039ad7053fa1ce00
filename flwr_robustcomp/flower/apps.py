"""The parts of Flower that run an app from its folder: `--run-config`, and the old API's server loop."""

from __future__ import annotations

from typing import Any

import click
from flwr.common.config import parse_config_args
from flwr.server import Server as OldServer

from flwr_robustcomp.errors import ConfigurationError

__all__ = ["OldServer", "parse_run_config"]


def parse_run_config(arguments: list[str], option: str = "run-config") -> dict[str, Any]:
    """Parse ``--run-config`` values as `flwr run` does, but raise for malformed text; errors call the flag ``option``."""
    refusal = (
        f"{option} must be like \"rounds=3 model='small'\", with text in quotes, or one TOML file, got {' '.join(arguments)!r}"
    )
    if any(text and "=" not in text and not text.endswith(".toml") for text in arguments):
        raise ConfigurationError(refusal)
    try:
        return parse_config_args(arguments)
    except (click.ClickException, ValueError) as error:
        raise ConfigurationError(refusal) from error
