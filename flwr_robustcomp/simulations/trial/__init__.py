"""`robustcomp trial`: `plan` makes the suite for an app, and `diff` the patch. `report.trial` gives the verdict."""

from __future__ import annotations

__all__ = []
