"""Compiled loops over packed bits, and how to ask for them; see `library`."""

from flwr_robustcomp.kernels.library import (
    NUMPY,
    Kernel,
    address,
    addresses,
    available,
    in_parts,
    in_use,
    kernel,
    mapped,
    using,
)

__all__ = ["NUMPY", "Kernel", "address", "addresses", "available", "in_parts", "in_use", "kernel", "mapped", "using"]
