"""Small utilities that know nothing of federated learning."""

from __future__ import annotations

__all__ = []
