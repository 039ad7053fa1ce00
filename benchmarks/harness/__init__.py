"""Tools that the benchmarks share: processes, byte counters, trained updates and result tables."""
