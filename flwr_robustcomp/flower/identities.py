"""The identities that the server can verify for a node. None of them comes from a node's own messages."""

from __future__ import annotations

from typing import Any

from flwr_robustcomp.flower import ClientManager, internal, warn_once
from flwr_robustcomp.flower.grids import grids_in, is_in_memory
from flwr_robustcomp.roster import Roster, fingerprint

__all__ = ["resolved_on"]


def resolved_on(roster: Roster, grid: Any) -> Roster:
    """Match the operator's list of nodes to a Grid's node ids, by partition, key or name; ``grid`` may be a `ClientManager`."""
    if isinstance(grid, ClientManager):
        grid = next((getattr(proxy, "grid", None) for proxy in grid.all().values()), None)
    if (partition_of := getattr(grid, "partition_of", None)) is not None:
        return roster.resolved(partition_of)
    named = any(isinstance(key, str) for key in roster.sites)
    innermost: Any = grids_in(grid)[-1]
    if is_in_memory(innermost):
        # Flower's simulation registers its nodes in the order of their partitions, and may still be doing so.
        if (nodes := getattr(vars(innermost).get("state"), "nodes", None)) is None and named:
            warn_once("InMemoryGrid.state.nodes", "the roster's partitions match no node")
        return roster.resolved({node: partition for partition, node in enumerate(list(nodes or ()))}, complete=False)
    nodes = innermost.get_nodes() if named and hasattr(innermost, "get_nodes") else ()
    try:
        identities = {node.node_id: [*_fingerprints(node.public_key), *_names(node)] for node in nodes}
    except AttributeError:
        warn_once("NodeInfo", "the roster's keys and names match no node")
        identities = {}
    return roster.resolved(None, identities)


def _fingerprints(key: bytes) -> list[str]:
    """Return the fingerprint of the key with which a SuperNode signs every request, if it is a valid key."""
    from cryptography.hazmat.primitives import serialization as forms  # noqa: PLC0415 - Flower's dependency; rarely needed

    try:
        public = forms.load_pem_public_key(key).public_bytes(forms.Encoding.OpenSSH, forms.PublicFormat.OpenSSH)
    except Exception:  # noqa: BLE001 (without authentication a node may register any bytes)
        return []
    return [fingerprint(public.split()[1].decode())]


def _names(node: Any) -> list[str]:
    """Return ``@account/name`` if an account owns a node. Whoever registered it chose the name, which need not be unique."""
    nobody = internal("flwr.common.constant:NOOP_FLWR_AID")
    if nobody is None or not hasattr(node, "owner_aid") or not hasattr(node, "owner_name"):
        warn_once("how it records a node's owner", "the roster's names match no node")
        return []
    owned = node.owner_aid not in ("", nobody) and "/" not in node.owner_name
    return [f"@{node.owner_name}/{node.name}"] if owned and hasattr(node, "name") else []
