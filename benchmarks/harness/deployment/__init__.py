"""A real SuperLink and SuperNodes on the loopback interface, for benchmarks and tests."""
