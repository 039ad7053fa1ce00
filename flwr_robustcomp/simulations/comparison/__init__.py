"""Comparisons: `robustcomp compare` and `robustcomp compressors`.

`compare` runs suites, `summary` tabulates the results, and `plots` draws the curves. `compressor_table` benchmarks every
compressor. Builds on `runs`, `records`, `scenario` and `problems`.
"""

from __future__ import annotations

__all__ = []
