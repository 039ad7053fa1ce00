"""Conventions that clients and server share: bundling, the EF21 estimate, and the record names of Flower's old API."""

from __future__ import annotations

__all__ = []
