"""Research algorithms in which the server keeps a vector for each node."""

from __future__ import annotations

__all__ = []
