"""Differential privacy accounting. It lies outside `theory`, so that a client can use it without importing that package."""

from __future__ import annotations

__all__ = []
