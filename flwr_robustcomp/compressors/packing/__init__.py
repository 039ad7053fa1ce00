"""A model's arrays as compressed vectors: where each array lies, which compressor takes it, and which travel exactly."""

from __future__ import annotations

from flwr_robustcomp.compressors.packing.packing import RARELY_SAMPLED, Granularity, Packing
from flwr_robustcomp.compressors.packing.settings import (
    OWN_COMPRESSOR,
    build_compressor,
    component_name,
    reported_norm,
    with_own_compressor,
)

__all__ = [
    "OWN_COMPRESSOR",
    "RARELY_SAMPLED",
    "Granularity",
    "Packing",
    "build_compressor",
    "component_name",
    "reported_norm",
    "with_own_compressor",
]
