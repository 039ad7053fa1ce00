"""Removes the values of an app's configs from the texts in records: command lines, and the messages of exceptions.

A message may quote a value in any form, so none of its text is kept. The settings themselves are hidden by `FlowerApp`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.simulations.scenario.flower_app import HIDDEN, VALUES_AGAIN

_CONFIG_OPTIONS = ("--run-config", "--node-config", "-c")

_BEFORE_VALUES = r"--(?:run|node)-config=|-c|(?:--set=)?\s*(?:base|(?:base\.)?app(?:\.(?:run|node)_config[^=]*)?)\s*="
"""Matches the start of an argument whose rest holds values, as in ``--run-config=...`` or ``app.run_config.KEY=...``."""

_BEFORE_QUOTE = re.compile(r"(?:\w+: (?=the app |all \d+ nodes ))?(?:the app fails.*?: \w+|.*?)(?=: |, got |\Z)", re.DOTALL)
"""Matches this package's own words at the start of a message, which give the exception's type and its place in the app."""


def redacted_arguments(arguments: Sequence[str]) -> Iterator[str]:
    """Yield the arguments of a command, without the values of an app's configs."""
    previous = ""
    for argument in arguments:
        start = re.match(_BEFORE_VALUES, argument)
        if previous in _CONFIG_OPTIONS:
            yield HIDDEN
        elif start and argument not in _CONFIG_OPTIONS:
            yield start[0] + HIDDEN
        else:
            yield argument
        previous = argument


def check_arguments(arguments: Sequence[str]) -> None:
    """Raise `ConfigurationError` for arguments that were copied from a record, and so lack their values."""
    if any(HIDDEN in argument for argument in arguments):
        raise ConfigurationError(VALUES_AGAIN)


def redacted_message(message: str) -> str:
    """Return a message about an app's failure without the text that it quotes.

    Examples
    --------
    >>> from flwr_robustcomp.simulations.records.redaction import redacted_message
    >>> redacted_message("the app fails at task.py:9: ValueError: the key 4711 has expired")
    'the app fails at task.py:9: ValueError: <hidden>'
    """
    start = _BEFORE_QUOTE.match(message)
    return f"{start[0]}: {HIDDEN}" if start and start[0] != message else message


def redacted_warning(warning: str) -> str:
    """Return a warning about an app's run, without the text of an exception that it reports."""
    return redacted_message(warning) if " raised " in warning else warning


def redacted_round(record: RoundRecord) -> RoundRecord:
    """Return the record of an app's round without the texts of exceptions."""
    redacted = dict(record)
    if record.get("skipped"):
        redacted["skipped"] = redacted_message(record["skipped"])
    if findings := record.get("node_findings"):
        redacted["node_findings"] = {
            node: finding | {"seen": redacted_warning(finding["seen"])} for node, finding in findings.items()
        }
    return redacted
