"""State that a client keeps between rounds."""

from __future__ import annotations

__all__ = []
