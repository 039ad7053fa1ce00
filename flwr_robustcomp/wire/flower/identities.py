"""The identities that the server can verify for a node. None of them comes from a node's own messages."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

from flwr_robustcomp.errors import in_words
from flwr_robustcomp.roster import PARTITION, Roster, fingerprint
from flwr_robustcomp.wire.flower import LOG, ClientManager, internal, warn_once
from flwr_robustcomp.wire.flower.grids import grids_in, is_in_memory

__all__ = ["aliases_on", "partitions_on", "resolved_on"]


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
