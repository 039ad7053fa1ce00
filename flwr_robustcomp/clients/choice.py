"""Finds the model that a node has trained, if the server's message lets it choose (`wire.choice`)."""

from __future__ import annotations

from flwr.app import RecordDict

from flwr_robustcomp import wire

__all__ = ["chosen_keys"]


def chosen_keys(request: RecordDict, reply: RecordDict) -> tuple[str, str] | None:
    """Return the key of the model that a reply's label names, and that of the trained one; None if the keys alone must tell."""
    replied = reply.array_records
    key = "arrays" if "arrays" in replied else next(iter(replied), None)
    if key is None or (key != "arrays" and len(replied) > 1):
        return None
    choices = wire.choice.choices(request)
    if key in request or not choices:
        return None
    label = wire.choice.label_name(request)
    named = [name for name in choices if wire.choice.labels(reply, name, {label})]
    return (named[0], key) if named else None
