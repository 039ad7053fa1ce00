"""The identities that the server can verify for a node. None of them comes from a node's own messages."""

from __future__ import annotations

from typing import Any

from flwr.common.constant import NOOP_FLWR_AID

from flwr_robustcomp.flower import ClientManager
from flwr_robustcomp.flower.grids import grids_in
from flwr_robustcomp.roster import Roster, fingerprint

__all__ = ["resolved_on"]


def resolved_on(roster: Roster, grid: Any) -> Roster:
    """Match the operator's list of nodes to a Grid's node ids, by partition, key or name; ``grid`` may be a `ClientManager`."""
    if isinstance(grid, ClientManager):
        grid = next((getattr(proxy, "grid", None) for proxy in grid.all().values()), None)
    if (partition_of := getattr(grid, "partition_of", None)) is not None:
        return roster.resolved(partition_of)
    if type(innermost := grids_in(grid)[-1]).__name__ == "InMemoryGrid":
        # Flower's simulation registers its nodes in the order of their partitions, and may still be doing so.
        nodes = list(getattr(vars(innermost).get("state"), "nodes", ()))
        return roster.resolved({node: partition for partition, node in enumerate(nodes)}, complete=False)
    named = any(isinstance(key, str) for key in roster.sites) and hasattr(innermost, "get_nodes")
    return roster.resolved(None, {node.node_id: _keys(node) for node in innermost.get_nodes()} if named else {})


def _keys(node: Any) -> list[str]:
    """Return the identities under which an operator may list a node: its key's fingerprint, and ``@account/name`` if owned.

    A SuperNode signs every request with its key. A name is chosen by whoever registered the node, and need not be unique.
    """
    from cryptography.hazmat.primitives import serialization as forms  # noqa: PLC0415 - Flower's dependency; rarely needed

    owned = node.owner_aid not in ("", NOOP_FLWR_AID) and "/" not in node.owner_name
    keys = [f"@{node.owner_name}/{node.name}"] if owned and hasattr(node, "name") else []
    try:
        public = forms.load_pem_public_key(node.public_key).public_bytes(forms.Encoding.OpenSSH, forms.PublicFormat.OpenSSH)
    except Exception:  # noqa: BLE001 (without authentication a node may register any bytes)
        return keys
    return [fingerprint(public.split()[1].decode()), *keys]
