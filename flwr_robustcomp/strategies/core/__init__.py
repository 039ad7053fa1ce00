"""The parts of a round that the strategies share."""

from __future__ import annotations

__all__ = []
