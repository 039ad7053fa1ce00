"""The stages that a user can add or remove. None imports another, and `default.STAGES` names each."""

from __future__ import annotations

__all__ = []
