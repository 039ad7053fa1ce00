"""The default compressor."""

from __future__ import annotations

from flwr_robustcomp.compressors.arraywise.compressor import Arraywise, check_bits

__all__ = ["Arraywise", "check_bits"]
