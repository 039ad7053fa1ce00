"""Tracking of nodes across rounds: sampling, counts of rejected replies, quarantine and diagnostics."""

from __future__ import annotations

__all__ = ()
