"""The default stages of releases up to 0.5.0. They are imported only if a chain or a checkpoint names them."""

from __future__ import annotations

__all__ = []
