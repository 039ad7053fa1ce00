"""Experiments that could refute the bounds of `flwr_robustcomp.theory`: one function for each claim.

A claim draws a problem, nodes and adversaries from a generator, plays them, and returns what came out as a share of what is
promised. It stands while no share exceeds 1. `python -m scripts.theory` plays thousands of each, the tests a few.
"""
