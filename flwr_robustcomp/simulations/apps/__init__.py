"""Run an unchanged Flower app as a scenario.

`folder` makes a temporary copy of the app, `nodes` meters its ClientApp, and `session` hooks into its server loop. `survey`
inspects its first round, and `run` records a whole run.
"""

from __future__ import annotations

__all__ = []
