"""Nodes over the rounds: sampling, the ledger of rejections, and diagnostics."""

from __future__ import annotations

__all__ = ()
