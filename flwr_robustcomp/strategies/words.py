"""Lines of the log that name nodes or metrics: a few of them, for there may be a thousand."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from flwr_robustcomp.errors import printable

__all__ = ["drops_in_words", "late_in_words", "listed", "node_label", "overdue_in_words", "trimmed_in_words"]

_MOST_NAMES = 8
"""Names in a line."""


def node_label(node: int, names: Mapping[int, str] | None) -> str:
    """Return a node's name in the roster, or else its id."""
    return printable(names[node]) if names and node in names else str(node)


def trimmed_in_words(trimmed: Mapping[int, float], names: Mapping[int, str] | None = None) -> str:
    """Return one line on the nodes that were trimmed, those of the largest norms first."""
    ranked = sorted(trimmed.items(), key=lambda item: (-item[1], item[0]))
    return f"trimmed, with their norms: {listed([f'{node_label(node, names)} ({norm:.4g})' for node, norm in ranked])}"


def drops_in_words(dropped: Mapping[str, int]) -> str:
    """Return one line on the metrics that were dropped, those of the most replies first."""
    ranked = sorted(dropped.items(), key=lambda item: (-item[1], item[0]))
    return f"metrics dropped, not finite: {listed([f'{name[:64]} (of {count} replies)' for name, count in ranked])}"


def late_in_words(late: Sequence[int], stand_ins: Sequence[int] = (), names: Mapping[int, str] | None = None) -> str:
    """Return one line on the nodes that a round went on without, and on those whose last update stood in for them."""
    absent, replaced = (listed([node_label(node, names) for node in nodes]) for nodes in (late, stand_ins))
    instead = f"; the updates of their last round stand in for {replaced}" if stand_ins else ""
    return f"late, the round went on without them: {absent}{instead}"


def overdue_in_words(overdue: Mapping[int, float], names: Mapping[int, str] | None = None) -> str:
    """Return one line on replies to earlier rounds, the latest first."""
    ranked = sorted(overdue.items(), key=lambda item: (-item[1], item[0]))
    delays = [f"{node_label(node, names)} ({late:.1f} s)" for node, late in ranked]
    return f"replies to earlier rounds, after these had gone on: {listed(delays)}"


def listed(items: Sequence[str]) -> str:
    """Return the first few of a list, and how many more there are."""
    rest = f", and {len(items) - _MOST_NAMES} more" if len(items) > _MOST_NAMES else ""
    return f"{', '.join(items[:_MOST_NAMES])}{rest}"
