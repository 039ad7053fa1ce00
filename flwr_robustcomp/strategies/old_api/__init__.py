"""Adapters between this package and Flower's old strategy API (``flwr.server.strategy``), in both directions."""
