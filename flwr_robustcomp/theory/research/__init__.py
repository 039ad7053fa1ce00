"""Guarantees of the research algorithms and of the packed downlink."""

from __future__ import annotations

__all__ = []
