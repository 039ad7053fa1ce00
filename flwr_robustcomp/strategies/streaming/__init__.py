"""Streaming of replies as they arrive, with deadlines and the handling of stragglers."""

from __future__ import annotations

__all__ = []
