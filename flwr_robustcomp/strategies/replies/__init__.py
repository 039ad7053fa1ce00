"""Validation: each reply is accepted, or rejected with a reason."""

from __future__ import annotations

__all__ = ()
