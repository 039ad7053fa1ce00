"""The tolerance of a bound that exact arithmetic can attain."""

ROUNDING = 1e-12
"""Relative, for float64. BLAS adds in the processor's order, so that Gram entries agree to about 1e-13 of the lengths between
machines (docs/contributing/architecture.md), and a norm that equals its bound may come out on either side of it."""
