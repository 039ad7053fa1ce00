"""Support for Flower's own strategies: names, requirements, state and dense replies."""

from __future__ import annotations

__all__ = ()
