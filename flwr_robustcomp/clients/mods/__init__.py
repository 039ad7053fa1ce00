"""Client mods: compression with error feedback, momentum and differential privacy."""

from __future__ import annotations

__all__ = []
