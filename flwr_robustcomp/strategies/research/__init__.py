"""Other papers' algorithms, which the default does not run."""
