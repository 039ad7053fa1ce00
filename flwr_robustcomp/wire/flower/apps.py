"""The parser of `flwr run --run-config`."""

from __future__ import annotations

from typing import Any

import click

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.wire.flower import flower_version, internal


def parse_run_config(arguments: list[str], option: str = "run-config") -> dict[str, Any]:
    """Parse ``--run-config`` values as `flwr run` does, but raise for malformed text; errors call the flag ``option``."""
    refusal = (
        f"{option} must be like \"rounds=3 model='small'\", with text in quotes, or one TOML file, got {' '.join(arguments)!r}"
    )
    if any(text and "=" not in text and not text.endswith(".toml") for text in arguments):
        raise ConfigurationError(refusal)
    try:
        return dict(internal("flwr.common.config:parse_config_args")(arguments)) if any(arguments) else {}
    except TypeError as error:
        changed = f"Flower {flower_version()}, whose parser has changed"
        raise ConfigurationError(f"{option} must be empty with {changed}, got {' '.join(arguments)!r}") from error
    except (click.ClickException, ValueError) as error:
        raise ConfigurationError(refusal) from error
