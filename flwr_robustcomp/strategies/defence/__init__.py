"""The stages that `RobustCompressed` takes the updates of a round through."""

from __future__ import annotations

__all__ = []
