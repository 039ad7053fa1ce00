"""Charts as data and as Vega-Lite specifications, for reports and the live page."""

from __future__ import annotations

__all__ = []
