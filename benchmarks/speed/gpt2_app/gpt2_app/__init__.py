"""GPT-2 under plain Flower."""
