"""Run an unchanged Flower app as a scenario.

`folder` gives it a private copy to run in, `nodes` meters its ClientApp, and `session` enters its server loop.
`survey` learns from one round what a comparison must know, and `run` records a whole run.
"""

from __future__ import annotations

__all__ = []
