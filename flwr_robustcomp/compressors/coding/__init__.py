"""Lossless codes for the parts of a payload: bits, values, positions and levels."""

from __future__ import annotations

__all__ = []
