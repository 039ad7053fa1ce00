"""Running scenarios: `run` executes one, and `sweep` executes many in parallel, with recording and resumption.

Builds on `app`, `engines`, `records` and `scenario`.
"""

from __future__ import annotations

__all__ = []
