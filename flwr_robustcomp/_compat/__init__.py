"""Defaults and aggregation of the records and checkpoints of earlier releases. New code uses nothing from here."""

from __future__ import annotations

__all__ = []
