"""The stages of a round, shared by the strategies."""

from __future__ import annotations

__all__ = []
