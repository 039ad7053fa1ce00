"""Conventions that clients and server share: the EF21 estimate, the clients' momentum, and the old API's record names."""

from __future__ import annotations

__all__ = []
