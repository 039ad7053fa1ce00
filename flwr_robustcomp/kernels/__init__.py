"""Optional C kernels for loops over packed bits; `library` loads them."""

from flwr_robustcomp.kernels.library import NUMPY, available, in_parts, in_use, mapped, streamed, using

__all__ = ["NUMPY", "available", "in_parts", "in_use", "mapped", "streamed", "using"]
