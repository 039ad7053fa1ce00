"""`robustcomp trial`, which tries the plugin on an app: `plan` picks the runs, `diff` patches, `report.trial` judges."""

from __future__ import annotations

__all__ = []
