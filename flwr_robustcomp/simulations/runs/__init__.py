"""Running scenarios: `run` executes one, and `sweep` executes many, with recording and resumption; `ray_sweep` in parallel.

Builds on `app`, `engines`, `records` and `scenario`.
"""
