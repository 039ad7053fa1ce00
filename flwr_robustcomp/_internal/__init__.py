"""Small general-purpose utilities, independent of federated learning."""

from __future__ import annotations

__all__ = []
