"""Reproduction of the paper's figures, for `robustcomp reproduce`.

`figures` has figures 1 to 3 (regression), and chooses the step sizes that the paper omits. `figure4` has the network on
MNIST. Builds on `comparison`, `runs`, `records` and `scenario`.
"""
