"""Conversion of the files in a folder of records into today's format, line by line.

The format of a run stands in its line of ``cells.jsonl``, and the first two releases wrote none. Each format adds to the last:

1. A run's resolved ``settings``.
2. A round's ``node_findings`` and ``node_weights``.
3. Findings about the root, under the node -1.
4. A round's ``best_so_far`` and ``rolled_back``.
5. A run's ``inputs``, ``warnings`` and ``failure``. Its digests have only their first part, which covers a whole folder.
6. The digests' second part, inputs of the form ``folder/*.suffix``, and ``previous-runs``.
7. A run's ``fingerprint``. Its ``inputs`` are only the named files.
8. An app's ``config_digest`` in place of its configs' values, and a deployment's ``identity``.
9. A deployment's starts, ends and rollbacks in ``events.jsonl``, a round's ``resumed`` and ``unattacked``, and the
   packages among a run's ``inputs``.
10. A round's ``bytes_dense_ahead``.
11. A round's ``node_neighbours``. A digest has one part again, that of the bytes.

What was never recorded stays absent, and the schema allows that. So rounds need no conversion.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any

_NO_FILES = hashlib.sha256().hexdigest()[:16]
"""The digest that format 5 has for data that lie in a folder of records, whatever they are."""

_METRICS = {"accuracy": "higher", "error": "lower", "loss": "lower"}
"""The main metrics of 0.1.0, which recorded no facts about a problem, each with its good direction."""

_HIDDEN = "<hidden>"

_BEFORE_VALUE = re.compile(
    r" (?:--run-config|--node-config|-c) |"
    r""" (?=['"]?(?:--(?:run|node)-config=|-c|(?:--set=)?\s*(?:base|(?:base\.)?app(?:\.(?:run|node)_config[^=]*)?)\s*=))"""
)
"""Matches the place in a command before a value of an app's configs."""

_WITHOUT_VALUES = re.compile(
    r"@@ .*|\\ .*|\+\+\+ b/.*|.\s*(\[[\w.-]+\]\s*)?|.dependencies\b.*|"
    r"""\+\s*("flwr-robustcomp|allow-|(config\.)?robustcomp\.).*"""
)
"""Matches the lines in a diff of ``pyproject.toml`` that are markers, empty, headers or dependencies, or that a trial added."""


def upgraded_cell(line: Mapping[str, Any]) -> dict[str, Any]:
    """Return a valid line of ``cells.jsonl`` with a warning for what its release could not see. No stored value is lost.

    This goes by the content, since a later release may have amended the line under its own format.
    """
    upgraded = dict(line)
    unknown = sorted(name for name, digest in (line.get("inputs") or {}).items() if digest == _NO_FILES)
    if unknown:
        warning = f"its record does not say which version of {', '.join(unknown)} it ran; use another --out"
        upgraded["warnings"] = list(dict.fromkeys([*line.get("warnings", ()), warning]))
    return upgraded


def inferred_problem(measured: Collection[str]) -> dict[str, str]:
    """Return the main metric and its direction for runs whose lines name none, from the fields of their first rounds."""
    metric = next((name for name in _METRICS if name in measured), "error")
    return {"metric": metric, "better": _METRICS[metric]}


def implied_events(identities: Mapping[str, str], curves: Mapping[str, Sequence[Mapping[str, Any]]]) -> list[dict[str, Any]]:
    """Return the starts of the branches that rollbacks began before format 9. ``identities`` has those runs, in order.

    A branch comes from the last run of its origin that ends in the round which the rollback abandoned.
    """
    events, last_by_end = [], dict[tuple[str, int], str]()
    for cell, identity in identities.items():
        origin, records = identity.partition(".")[0], curves.get(cell)
        if not origin or not records:
            continue
        for first in [record for record in records[1:] if record.get("rolled_back")][-1:]:
            if former := last_by_end.get((origin, first["rolled_back"]["abandoned"])):
                events.append({"event": "start", "cell": cell, "round": first["round"] - 1, "former": former})
        last_by_end[origin, records[-1]["round"]] = cell
    return events


def upgraded_start(line: Mapping[str, Any]) -> dict[str, Any]:
    """Return a valid line of ``runs.jsonl`` without the values of an app's configs, which it has before format 8.

    The command is cut at the first value, because the shell that it was quoted for is unknown.
    """
    command = line["command"]
    start = _BEFORE_VALUE.search(command)
    if start and _HIDDEN not in command:
        command = command[: start.end()] + _HIDDEN
    return {**line, "command": command}


def upgraded_suite(suite: Any) -> Any:
    """Return a recorded suite. Before it had ``expected_without_attack``, those runs expected none."""
    return {"expected_without_attack": 0, **suite} if isinstance(suite, dict) else suite


def upgraded_notes(notes: Mapping[str, Any]) -> dict[str, Any]:
    """Return a trial's ``app.json`` in its format 2. In format 1, the context of a diff may have values of the run config."""
    diffs = notes.get("diffs", {})
    if notes.get("format", 1) != 1 or not isinstance(diffs, dict):
        return dict(notes)
    redacted = {name: _redacted(diff) if isinstance(diff, str) else diff for name, diff in diffs.items()}
    return {**notes, "format": 2, "diffs": redacted}


def _redacted(diff: str) -> str:
    """Return a diff without the lines of ``pyproject.toml``, its last file, that may have a value."""
    sources, header, manifest = diff.partition("--- a/pyproject.toml")
    lines = [line if not line or _WITHOUT_VALUES.fullmatch(line) else line[0] + _HIDDEN for line in manifest.split("\n")]
    return sources + header + "\n".join(lines)
