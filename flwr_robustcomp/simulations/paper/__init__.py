"""Reproduction of the paper's figures, for `robustcomp reproduce`.

`figures` has figures 1 to 3 (regression), `figure4` the network on MNIST, and `step_size` chooses the step sizes that the paper
omits. `plots` draws the curves. Builds on `comparison`, `runs`, `records` and `scenario`.
"""

from __future__ import annotations

__all__ = []
