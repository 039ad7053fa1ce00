"""Import paths and names of earlier releases. New code uses nothing from here."""

from __future__ import annotations

__all__ = []
