"""State that a client keeps between rounds."""
