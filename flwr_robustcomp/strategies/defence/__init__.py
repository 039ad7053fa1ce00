"""The stages of the Byzantine defence in `RobustCompressed`."""

from __future__ import annotations

__all__ = []
