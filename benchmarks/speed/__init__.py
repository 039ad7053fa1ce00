"""Time, memory and traffic; ``python -m benchmarks`` runs them."""
