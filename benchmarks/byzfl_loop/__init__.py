"""The default defence beside ByzFL's rules, inside ByzFL's own training loop (benchmarks/accuracy.md)."""
