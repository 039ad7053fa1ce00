"""Grid wrappers, and inspection of the Grid inside: its kind, and what it knows about its nodes.

The nodes' identities are those that the server can verify. None of them comes from a node's own messages.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any

from flwr.app import Message
from flwr.serverapp import Grid

from flwr_robustcomp.errors import in_words
from flwr_robustcomp.roster import PARTITION, Roster, fingerprint
from flwr_robustcomp.wire.flower import LOG, ClientManager, Run, internal, warn_once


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


def is_flowers(grid: Grid) -> bool:
    """Whether a Grid is one of Flower's own, and no wrapper."""
    return any(cls.__module__.startswith("flwr.") and cls not in Grid.__mro__ for cls in type(grid).__mro__)


def has_superlink(grid: Grid) -> bool:
    """Whether a Grid is a deployment's or wraps one, so that its nodes may restart."""
    return isinstance(grid, Grid) and not is_local(grid) and is_flowers(grids_in(grid)[-1])


def online_since(grid: Grid) -> dict[int, float]:
    """Return, by node id, the Unix time at which the node last connected to the SuperLink; empty if the Grid does not say."""
    nodes: Iterable[Any] = getattr(grids_in(grid)[-1], "get_nodes", tuple)()
    try:
        times = {node.node_id: node.last_activated_at for node in nodes}
        return {node: datetime.fromisoformat(text).timestamp() for node, text in times.items() if text}
    except (AttributeError, TypeError, ValueError):
        warn_once("NodeInfo.last_activated_at", "a busy node that restarts may get no message for an hour")
        return {}


def resolved_on(roster: Roster, grid: Any) -> Roster:
    """Match the operator's list of nodes to a Grid's node ids, by partition, key or name; ``grid`` may be a `ClientManager`."""
    if isinstance(grid, ClientManager):
        grid = next((getattr(proxy, "grid", None) for proxy in grid.all().values()), None)
    if (partition_of := getattr(grid, "partition_of", None)) is not None:
        return roster.resolved(partition_of)
    named = any(isinstance(key, str) for key in roster.sites)
    innermost: Any = grids_in(grid)[-1]
    if is_in_memory(innermost):
        return roster.resolved(_partitions(innermost, warn=named), complete=False)
    return roster.resolved(None, _identities(innermost) if named else {})


def partitions_on(grid: Any) -> Mapping[int, int] | None:
    """Return the partition of each simulated node, by node id; None in a deployment."""
    partition_of: Mapping[int, int] | None = getattr(grid, "partition_of", None)
    innermost = grids_in(grid)[-1]
    if partition_of is None and is_in_memory(innermost):
        return _partitions(innermost, warn=False)
    return partition_of


def aliases_on(grid: Any) -> dict[int, list[str]]:
    """Return, by node id, the other keys under which a roster could list a Grid's nodes; none if the Grid fails to tell."""
    partition_of = partitions_on(grid)
    if partition_of is not None:
        return {node: [f"{PARTITION}{partition}"] for node, partition in partition_of.items()}
    try:
        return _identities(grids_in(grid)[-1])
    except Exception as error:  # noqa: BLE001 - a request to the SuperLink, or the user's Grid
        LOG.warning("The Grid does not list its nodes' names and keys: it raised %s", in_words(error))
        return {}


def _partitions(grid: Any, *, warn: bool) -> dict[int, int]:
    """Return the partitions of Flower's simulation. It registers its nodes in their order, and may still be doing so."""
    nodes = getattr(vars(grid).get("state"), "nodes", None)
    if nodes is None and warn:
        warn_once("InMemoryGrid.state.nodes", "the roster's partitions match no node")
    return {node: partition for partition, node in enumerate(list(nodes or ()))}


def _identities(grid: Any) -> dict[int, list[str]]:
    nodes = grid.get_nodes() if hasattr(grid, "get_nodes") else ()
    try:
        return {node.node_id: [*_fingerprints(node.public_key), *_names(node)] for node in nodes}
    except AttributeError:
        warn_once("NodeInfo", "the roster's keys and names match no node")
        return {}


@functools.lru_cache(maxsize=1 << 16)  # a run with checkpoints asks for every node's in every round
def _fingerprints(key: bytes) -> tuple[str, ...]:
    """Return the fingerprint of the key with which a SuperNode signs every request, if it is a valid key."""
    from cryptography.hazmat.primitives import serialization as forms  # noqa: PLC0415 - Flower's dependency; rarely needed

    try:
        public = forms.load_pem_public_key(key).public_bytes(forms.Encoding.OpenSSH, forms.PublicFormat.OpenSSH)
    except Exception:  # noqa: BLE001 (without authentication a node may register any bytes)
        return ()
    return (fingerprint(public.split()[1].decode()),)


def _names(node: Any) -> list[str]:
    """Return ``@account/name`` if an account owns a node. Whoever registered it chose the name, which need not be unique."""
    nobody = internal("flwr.common.constant:NOOP_FLWR_AID")
    if nobody is None or not hasattr(node, "owner_aid") or not hasattr(node, "owner_name"):
        warn_once("how it records a node's owner", "the roster's names match no node")
        return []
    owned = node.owner_aid not in ("", nobody) and "/" not in node.owner_name
    return [f"@{node.owner_name}/{node.name}"] if owned and hasattr(node, "name") else []
