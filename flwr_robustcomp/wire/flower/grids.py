"""Grid wrappers: a forwarding base class, and helpers that inspect any wrapped Grid."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import Any

from flwr.app import Message
from flwr.serverapp import Grid

from flwr_robustcomp.wire.flower import Run, warn_once

__all__ = ["PassingGrid", "grids_in", "is_in_memory", "is_local", "is_simulated", "online_since"]


class PassingGrid(Grid):
    """A Grid wrapper that forwards every call and attribute, such as a simulation's partitions, to the wrapped Grid."""

    def __init__(self, grid: Grid) -> None:
        self._grid = grid

    def __getattr__(self, name: str) -> Any:
        """Forward an attribute lookup to the wrapped Grid."""
        if name == "_grid":  # copying and unpickling look up attributes before _grid is set
            raise AttributeError(name)
        return getattr(self._grid, name)

    def set_run(self, run: Run) -> None:
        """Set the run."""
        self._grid.set_run(run)

    @property
    def run(self) -> Run:
        """Return the run."""
        return self._grid.run

    def create_message(self, *args: Any, **options: Any) -> Message:
        """Make an instruction message."""
        return self._grid.create_message(*args, **options)

    def get_node_ids(self) -> Iterable[int]:
        """Return the node ids."""
        return self._grid.get_node_ids()

    def get_nodes(self) -> Iterable[Any]:
        """Return the nodes' descriptions, in the versions of Flower that have them."""
        return self._grid.get_nodes()

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages; return their ids."""
        return self._grid.push_messages(messages)

    def pull_messages(self, *args: Any, **options: Any) -> Iterable[Message]:
        """Return the replies that have come; the parameters are those of the Grid, which differ among Flower's versions."""
        return self._grid.pull_messages(*args, **options)

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        """Send messages; return the replies."""
        return self._grid.send_and_receive(messages, timeout=timeout)


def grids_in(grid: Grid) -> list[Grid]:
    """Return a Grid and those that it wraps, the outermost first; a wrapper holds another Grid in an attribute."""
    layers = [grid]
    for layer in layers:
        attributes = getattr(layer, "__dict__", {}).values()
        layers += [value for value in attributes if isinstance(value, Grid) and value not in layers]
    return layers


def is_simulated(grid: Grid) -> bool:
    """Whether a Grid is one of this package's simulation engines, where every node replies and nothing is downloaded."""
    return getattr(grid, "wait_for_any", None) is not None


def is_in_memory(grid: Grid) -> bool:
    """Whether a Grid is that of Flower's own simulation, which holds the SuperLink's state itself."""
    return type(grid).__name__ == "InMemoryGrid" or hasattr(getattr(grid, "__dict__", {}).get("state"), "nodes")


def is_local(grid: Grid) -> bool:
    """Whether a Grid is a simulation's or wraps one, so that no SuperNode writes its replies."""
    return any(is_simulated(layer) or is_in_memory(layer) for layer in grids_in(grid))


def online_since(grid: Grid) -> dict[int, float]:
    """Return, by node id, the Unix time at which the node last connected to the SuperLink; empty if the Grid does not say."""
    nodes: Iterable[Any] = getattr(grids_in(grid)[-1], "get_nodes", tuple)()
    try:
        times = {node.node_id: node.last_activated_at for node in nodes}
        return {node: datetime.fromisoformat(text).timestamp() for node, text in times.items() if text}
    except (AttributeError, TypeError, ValueError):
        warn_once("NodeInfo.last_activated_at", "a busy node that restarts may get no message for an hour")
        return {}
