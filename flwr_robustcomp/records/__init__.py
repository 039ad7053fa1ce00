"""Run records in JSON Lines, shared by deployments, simulations and reports.

A folder may come from somebody else, so reading it imports and builds nothing that it names.
"""

from __future__ import annotations

__all__ = []
