"""Comparisons: `robustcomp compare` and `robustcomp compressors`.

`compare` runs suites, and tabulates the results. `compressor_table` benchmarks every compressor.
Builds on `runs`, `records`, `scenario` and `problems`.
"""
