"""The default stages of earlier releases. They are imported only if a chain or a checkpoint names them."""

from __future__ import annotations

__all__ = []
