"""The server's side of the downlink: the replica, its recent changes, and the choice of each node's form."""

from __future__ import annotations

__all__ = []
